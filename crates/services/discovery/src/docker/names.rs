//! Service names, from a label's value or from a pattern for the container's name. Pure.
//!
//! Patterns have Go's syntax (RE2), without `\Q…\E` and `\C`.

use docker::Container;
use regex::Regex;

use super::project;
use sys::text::invisible;

/// How a container's service name is derived.
#[derive(Debug, Clone)]
pub enum ServiceNaming {
    /// Use the value of this label, or the image reference if the label is missing.
    Label(String),
    /// Use the first capture group of a match on the container's name (which begins with a slash),
    /// or the image reference if there is no match.
    Pattern(Regex),
}

/// The default name label, as in Go Sidecar.
const DEFAULT_NAME_LABEL: &str = "ServiceName";
/// Maximum size of a compiled name pattern, in bytes. The limit keeps matching cheap, since every
/// container's name is matched at every listing.
const REGEX_BYTES_MAX: usize = 1 << 20;

impl Default for ServiceNaming {
    fn default() -> Self {
        Self::Label(DEFAULT_NAME_LABEL.to_owned())
    }
}

impl ServiceNaming {
    /// Creates a naming rule from a regular expression with at least one capture group, such as
    /// `^/(.+)(-[0-9a-z]{7,14})$`.
    ///
    /// # Errors
    /// Returns the reason why the pattern is invalid.
    pub fn from_pattern(text: &str) -> Result<Self, String> {
        let compiled = regex::RegexBuilder::new(text)
            .size_limit(REGEX_BYTES_MAX)
            .build();
        // The regex error spans several lines to show the position; the last line has the reason.
        let regex = compiled.map_err(|error| {
            let text = error.to_string();
            text.lines().last().unwrap_or_default().trim().to_owned()
        })?;
        if regex.captures_len() < 2 {
            return Err("it has no group: put ( ) around the name".to_owned());
        }
        Ok(Self::Pattern(regex))
    }

    /// The label that holds the service name; `None` when naming by pattern.
    pub(super) fn service_name_label(&self) -> Option<&str> {
        match self {
            Self::Label(label) => Some(label),
            Self::Pattern(_) => None,
        }
    }

    /// The name of a container's service.
    pub(super) fn service_name<'a>(&self, container: &'a Container) -> &'a str {
        if let Some(name) = project::multi_host_service_name(container) {
            return name;
        }
        match self {
            Self::Label(label) => container
                .label(label)
                .map_or_else(|| container.image(), invisible::trim),
            Self::Pattern(regex) => {
                let captures = regex.captures(container.full_name());
                let group = captures.and_then(|captures| captures.get(1));
                group.map_or_else(|| container.image(), |group| group.as_str())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::parse;

    fn named(naming: &ServiceNaming, container: serde_json::Value) -> String {
        naming.service_name(&parse(container)).to_owned()
    }

    #[test]
    fn pattern_takes_its_group_or_falls_back_to_the_image() {
        let naming = ServiceNaming::from_pattern("^/(.+)(-[0-9a-z]{7,14})$").unwrap();
        let container =
            |name: &str| json!({"Id": "a", "Names": [name], "Image": "acme/checkout:1.8.2"});
        for (name, service) in [
            ("/checkout-7d9f1c2ab3", "checkout"),
            ("checkout-7d9f1c2ab3", "acme/checkout:1.8.2"),
            ("/checkout", "acme/checkout:1.8.2"),
            ("", "acme/checkout:1.8.2"),
        ] {
            assert_eq!(named(&naming, container(name)), service, "{name}");
        }
        // A group that takes no part in the match gives no name.
        let naming = ServiceNaming::from_pattern("^/(x)?").unwrap();
        let name = named(&naming, container("/checkout"));
        assert_eq!(name, "acme/checkout:1.8.2");
        assert_eq!(named(&naming, json!({"Id": "a", "Image": "i"})), "i");
    }

    #[test]
    fn name_label_is_configurable() {
        let naming = ServiceNaming::Label("app".to_owned());
        let labels = |labels| json!({"Id": "a", "Image": "i:1", "Labels": labels});
        assert_eq!(named(&naming, labels(json!({"app": "web"}))), "web");
        assert_eq!(named(&naming, labels(json!({"app": ""}))), "");
        assert_eq!(named(&naming, labels(json!({"ServiceName": "web"}))), "i:1");
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for (pattern, reason) in [
            ("^/.+$", "no group"),
            ("", "no group"),
            ("^/(.+", "unclosed group"),
            (r"(\w{500}){500}", "size limit"),
        ] {
            let error = ServiceNaming::from_pattern(pattern).unwrap_err();
            assert!(error.contains(reason), "{pattern}: {error}");
        }
    }
}
