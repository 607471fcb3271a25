//! Selection of instances by a name or an ID that a user has typed. No I/O.

use crate::Instance;

/// Minimum number of characters that a user must type to select an instance by a prefix of its ID.
pub const ID_PREFIX_CHARS_MIN: usize = 4;
/// Lengths of a container ID: the short form in catalog records, and the full form that `docker
/// run` prints.
pub const SHORT_ID_CHARS: usize = 12;
pub const FULL_ID_CHARS: usize = 64;

/// Shortens a full container ID, or a long prefix of one, to the instance ID. Other strings are
/// returned unchanged.
pub fn short_id(word: &str) -> &str {
    let is_hexadecimal = word.bytes().all(|byte| byte.is_ascii_hexdigit());
    match is_hexadecimal && (SHORT_ID_CHARS..=FULL_ID_CHARS).contains(&word.len()) {
        true => &word[..SHORT_ID_CHARS],
        false => word,
    }
}

/// Returns whether `word` is a prefix of the instance ID `id`, or a longer form of the same
/// container ID.
pub fn matches_id_prefix(word: &str, id: &str) -> bool {
    (word.chars().count() >= ID_PREFIX_CHARS_MIN && id.starts_with(word)) || id == short_id(word)
}

/// Returns the instances with exactly this ID or, if there are none, those that match by
/// [`matches_id_prefix`].
pub fn select_by_id<'a>(id: &str, instances: &'a [Instance]) -> Vec<&'a Instance> {
    let matching = instances
        .iter()
        .filter(|other| matches_id_prefix(id, &other.id));
    let (exact, longer): (Vec<_>, _) = matching.partition(|other| other.id == id);
    if exact.is_empty() { longer } else { exact }
}

/// Returns the instances of the service with this name. Instances that are gone are returned only
/// if there are no others.
pub fn select_by_name<'a>(name: &str, instances: &'a [Instance]) -> Vec<&'a Instance> {
    let named = instances.iter().filter(|instance| instance.name == name);
    let (gone, existing): (Vec<_>, _) = named.partition(|instance| instance.is_tombstone());
    if existing.is_empty() { gone } else { existing }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, name: &str, status: &str) -> Instance {
        Instance {
            id: id.to_owned(),
            name: name.to_owned(),
            status: status.into(),
            ..Instance::default()
        }
    }

    fn ids(selected: Vec<&Instance>) -> Vec<&str> {
        selected.iter().map(|instance| &*instance.id).collect()
    }

    #[test]
    fn id_prefix_needs_a_minimum_length() {
        let instances = ["abcd1", "abcd12", "ffff"].map(|id| instance(id, "web", "Alive"));
        assert_eq!(ids(select_by_id("abcd1", &instances)), ["abcd1"]);
        assert_eq!(ids(select_by_id("abcd", &instances)), ["abcd1", "abcd12"]);
        assert_eq!(ids(select_by_id("abc", &instances)), [""; 0]);
        assert_eq!(ids(select_by_id("ffff", &instances)), ["ffff"]);
        assert_eq!(ids(select_by_id("fffff", &instances)), [""; 0]);
    }

    #[test]
    fn longer_id_of_a_container_selects_its_instance() {
        let instances = ["5f0c3a9e1b22", "5f0c"].map(|id| instance(id, "web", "Alive"));
        let full = format!("5f0c3a9e1b22{}", "0".repeat(52));
        for word in [&full[..], &full[..13]] {
            assert_eq!(ids(select_by_id(word, &instances)), ["5f0c3a9e1b22"]);
        }
        for word in [&format!("{full}0"), "5f0c3a9e1b22-web", "5f0c3a9e1b230"] {
            assert_eq!(ids(select_by_id(word, &instances)), [""; 0], "{word}");
        }
    }

    #[test]
    fn removed_instances_match_only_without_others() {
        let instances = [
            instance("a", "web", "Tombstone"),
            instance("b", "web", "Unhealthy"),
            instance("c", "db", "Tombstone"),
        ];
        assert_eq!(ids(select_by_name("web", &instances)), ["b"]);
        assert_eq!(ids(select_by_name("db", &instances)), ["c"]);
    }
}
