//! Repositories of images, and the patterns of `SIDECAR_TRUSTED_IMAGES` that select them. Pure.

/// The registry and the namespace that Docker assumes for a name without them. Podman spells them
/// out.
const DEFAULT_REGISTRY: &str = "docker.io/";
const DEFAULT_NAMESPACE: &str = "library/";

/// Returns the repository of an image reference in Docker's short form: `nginx` for
/// `docker.io/library/nginx:1.27`.
pub(super) fn repository(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or_default();
    let name = match name.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => name,
    };
    match name.strip_prefix(DEFAULT_REGISTRY) {
        Some(path) => path.strip_prefix(DEFAULT_NAMESPACE).unwrap_or(path),
        None => name,
    }
}

/// The name of a repository, in which `*` stands for any text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryPattern(String);

impl RepositoryPattern {
    /// Returns `None` for a text that no repository can match, such as a name with a tag.
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |char: char| char.is_ascii_alphanumeric() || "*./:_-[]".contains(char);
        let last = text.rsplit('/').next().unwrap_or_default();
        let is_valid = text.chars().all(is_allowed) && !last.is_empty() && !last.contains(':');
        is_valid.then(|| Self(text.to_owned()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the pattern matches the short or the full name of a [`repository`].
    pub(super) fn matches(&self, repository: &str) -> bool {
        let prefix: &str = match repository.split_once('/') {
            None => &[DEFAULT_REGISTRY, DEFAULT_NAMESPACE].concat(),
            Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => "",
            Some(_) => DEFAULT_REGISTRY,
        };
        self.matches_exactly(repository) || self.matches_exactly(&[prefix, repository].concat())
    }

    fn matches_exactly(&self, name: &str) -> bool {
        let mut parts = self.0.split('*');
        let Some(rest) = name.strip_prefix(parts.next().unwrap_or_default()) else {
            return false;
        };
        let Some(last) = parts.next_back() else {
            return rest.is_empty();
        };
        let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
        rest.is_some_and(|rest| rest.ends_with(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_repositories_in_any_spelling() {
        for (pattern, reference, expected) in [
            ("team/shop", "team/shop:2", true),
            ("team/shop", "docker.io/team/shop:2@sha256:77", true),
            ("team/shop", "team/shop-tools", false),
            ("team/shop", "other.example/team/shop", false),
            ("docker.io/library/nginx", "nginx", true),
            ("nginx", "docker.io/library/nginx:1", true),
            ("docker.io/*", "team/shop", true),
            ("docker.io/*", "other.example/shop", false),
            ("team/*", "team/a/b:1", true),
            ("team/*", "teams/a", false),
            ("hub:5000/*", "hub:5000/shop", true),
            ("hub:5000/shop", "hub:5000/shop:1", true),
            ("shop-*-v*-x", "shop-web-v2-x", true),
            ("ab*ba", "aba", false),
            ("*", "anything.example/at/all", true),
        ] {
            let parsed = RepositoryPattern::parse(pattern).unwrap();
            let matches = parsed.matches(repository(reference));
            assert_eq!(matches, expected, "{pattern} {reference}");
        }
    }

    #[test]
    fn tags_and_digests_are_rejected() {
        for text in ["shop:1", "hub:5000/shop:*", "shop@sha256", "team/", "a b"] {
            assert_eq!(RepositoryPattern::parse(text), None, "{text}");
        }
    }
}
