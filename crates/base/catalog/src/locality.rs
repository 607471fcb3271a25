//! Zones and regions of hosts, and a service's preference for nearby instances.

/// Zone and region of a host. An empty name means unknown, and never counts as matching another
/// host's zone or region.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Locality {
    /// Availability zone, such as `eu-west-1a`.
    pub zone: String,
    /// Region, a group of zones.
    pub region: String,
}

impl Locality {
    /// Maximum length of a name, in bytes.
    pub const NAME_BYTES_MAX: usize = 64;

    /// Whether a text can be the name of a zone or region: ASCII letters, digits and `._-`.
    pub fn is_valid_name(text: &str) -> bool {
        text.len() <= Self::NAME_BYTES_MAX
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    }
}

/// Which instances the clients of a service prefer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LocalityPolicy {
    /// Prefer instances on the same host, then those in the same zone, then those in the same
    /// region.
    Host,
    /// Prefer instances in the same zone, then those in the same region.
    Zone,
}

impl LocalityPolicy {
    /// Parses `host`, `zone` or `any`, ignoring case and surrounding white space. Returns `None`,
    /// meaning no preference, for `any` and for an empty text.
    ///
    /// # Errors
    /// Returns the text if it names no policy.
    pub fn parse(text: &str) -> Result<Option<Self>, &str> {
        match text.trim().to_ascii_lowercase().as_str() {
            "" | "any" => Ok(None),
            "host" => Ok(Some(Self::Host)),
            "zone" => Ok(Some(Self::Zone)),
            _ => Err(text),
        }
    }

    /// Returns the policy's name in JSON records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Zone => "zone",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_and_plain() {
        assert!(Locality::is_valid_name("eu-west-1a") && Locality::is_valid_name(""));
        assert!(!Locality::is_valid_name("a b") && !Locality::is_valid_name(&"x".repeat(65)));
    }

    #[test]
    fn policies_are_parsed_in_any_case() {
        let parse = LocalityPolicy::parse;
        assert_eq!(parse(" Zone "), Ok(Some(LocalityPolicy::Zone)));
        assert_eq!(parse("host"), Ok(Some(LocalityPolicy::Host)));
        assert_eq!(parse("any"), Ok(None));
        assert_eq!(parse("near"), Err("near"));
    }
}
