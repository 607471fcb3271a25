//! Selection of instances by a name or an ID that a user has typed. Pure.

use crate::schema::Instance;

/// Minimum length of an ID prefix.
pub const PREFIX_CHARS_MIN: usize = 4;
/// Maximum number of suggestions for an unknown name.
const SIMILAR_MAX: usize = 3;

/// Returns the instances with this ID or, if there are none, with this prefix of an ID.
pub fn by_id<'a>(word: &str, instances: &'a [Instance]) -> Vec<&'a Instance> {
    let exact: Vec<_> = instances.iter().filter(|it| it.id == word).collect();
    if !exact.is_empty() || word.chars().count() < PREFIX_CHARS_MIN {
        return exact;
    }
    instances
        .iter()
        .filter(|it| it.id.starts_with(word))
        .collect()
}

/// Returns the instances of the service with this name. Instances that are gone are returned only if there are no
/// others.
pub fn by_name<'a>(word: &str, instances: &'a [Instance]) -> Vec<&'a Instance> {
    let all: Vec<_> = instances.iter().filter(|it| it.name == word).collect();
    let here: Vec<_> = all.iter().filter(|it| !it.is_gone()).copied().collect();
    if here.is_empty() { all } else { here }
}

/// Returns known names similar to an unknown one: up to a third of the letters may differ. Case and the order of the
/// parts do not matter.
pub fn similar<'a>(word: &str, known: &[&'a str]) -> Vec<&'a str> {
    let wanted = word.to_lowercase();
    let mut close: Vec<(usize, &str)> = known
        .iter()
        .filter_map(|name| {
            let candidate = name.to_lowercase();
            let lengths = [&wanted, &candidate].map(|name| name.chars().count());
            let (length, excess) = (lengths[0].max(lengths[1]), lengths[0].abs_diff(lengths[1]));
            // The exact distance takes quadratic time, and the word may come from the network.
            let distance = match excess * 3 > length {
                true => excess,
                false => strsim::damerau_levenshtein(&wanted, &candidate),
            };
            let contains = lengths[0] >= PREFIX_CHARS_MIN - 1
                && (candidate.contains(&wanted) || wanted.contains(&candidate));
            (distance * 3 <= length || contains || words(&wanted) == words(&candidate))
                .then_some((distance, *name))
        })
        .collect();
    close.sort_unstable();
    close.dedup();
    close.truncate(SIMILAR_MAX);
    close.into_iter().map(|(_, name)| name).collect()
}

/// Returns the parts of a name such as `orders-db` in alphabetical order.
fn words(name: &str) -> Vec<&str> {
    let mut words: Vec<&str> = name.split(['-', '_', '.', '/']).collect();
    words.sort_unstable();
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, name: &str, status: &str) -> Instance {
        Instance {
            id: id.to_owned(),
            name: name.to_owned(),
            status: status.to_owned(),
            ..Instance::default()
        }
    }

    #[test]
    fn an_id_prefix_needs_a_minimum_length() {
        let known = [
            instance("abcd1", "web", "Alive"),
            instance("abcd12", "web", "Alive"),
            instance("ffff", "web", "Alive"),
        ];
        let ids = |word| {
            let found = by_id(word, &known).into_iter();
            found.map(|it| it.id.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(ids("abcd1"), ["abcd1"]);
        assert_eq!(ids("abcd"), ["abcd1", "abcd12"]);
        assert_eq!(ids("abc"), [""; 0]);
        assert_eq!(ids("ffff"), ["ffff"]);
        assert_eq!(ids("fffff"), [""; 0]);
    }

    #[test]
    fn removed_instances_match_only_without_others() {
        let known = [
            instance("a", "web", "Tombstone"),
            instance("b", "web", "Unhealthy"),
            instance("c", "db", "Tombstone"),
        ];
        let ids = |word| {
            let found = by_name(word, &known).into_iter();
            found.map(|it| it.id.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(ids("web"), ["b"]);
        assert_eq!(ids("db"), ["c"]);
    }

    #[test]
    fn similar_names_are_found() {
        let known = ["orders-db", "orders", "web", "payments", "Cart"];
        for (word, names) in [
            ("order-db", &["orders-db"][..]),
            ("db-orders", &["orders-db"]),
            ("wbe", &["web"]),
            ("cart", &["Cart"]),
            ("paymnets", &["payments"]),
            ("pay", &["payments"]),
            ("nothing", &[]),
            ("x", &[]),
        ] {
            let found = similar(word, &known);
            assert!(
                names.iter().all(|it| found.contains(it)),
                "{word}: {found:?}"
            );
            assert_eq!(found.is_empty(), names.is_empty(), "{word}: {found:?}");
        }
    }
}
