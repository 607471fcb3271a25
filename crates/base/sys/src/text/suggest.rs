//! "Did you mean": suggestions for misspelled words, by edit distance. Pure.
//!
//! [`SpellingDictionary`], [`closest_key`] and [`is_typo`] are strict, since an unknown label, key or
//! variable may be meant for another program. [`similar_names`] is lenient, for a name that is
//! certainly wrong.
//! [`nearest_name`] always returns the best match, however distant.

use strsim::osa_distance as distance;

/// Maximum length of a word that is compared with the known words, in characters. The limit keeps
/// extremely long input from wasting time.
pub const COMPARED_WORD_CHARS_MAX: usize = 40;
/// Maximum edit distance: letters missing, superfluous, wrong or swapped.
const EDIT_DISTANCE_MAX: usize = 2;
/// Maximum number of suggestions for an unknown name.
const SUGGESTIONS_MAX: usize = 3;
/// A known name that contains the unknown word counts as similar only if the word has at least this
/// many characters.
const SUBSTRING_MATCH_CHARS_MIN: usize = 3;

/// A set of known words, normalised once so that many possibly misspelled words can be compared
/// with them.
#[derive(Debug)]
pub struct SpellingDictionary<'a>(Vec<(String, &'a str)>);

impl<'a> SpellingDictionary<'a> {
    /// Returns the known word that is closest to `word`; `None` if `word` is not a plausible
    /// misspelling of any.
    pub fn closest(&self, word: &str) -> Option<&'a str> {
        if word.chars().count() > COMPARED_WORD_CHARS_MAX {
            return None;
        }
        let word = normalize_word(word);
        let candidates = self.0.iter().filter(|(correct, _)| is_typo(&word, correct));
        candidates
            .min_by_key(|(correct, _)| distance(&word, correct))
            .map(|(_, word)| *word)
    }
}

impl<'a> FromIterator<&'a str> for SpellingDictionary<'a> {
    fn from_iter<T: IntoIterator<Item = &'a str>>(words: T) -> Self {
        Self(
            words
                .into_iter()
                .map(|word| (normalize_word(word), word))
                .collect(),
        )
    }
}

/// Like [`SpellingDictionary::closest`], for the few keys of one object in a file. With so few
/// candidates, a key of four letters may have an edit too, as in `Nmae`.
pub fn closest_key<'a>(word: &str, keys: &[&'a str]) -> Option<&'a str> {
    let closest = SpellingDictionary::from_iter(keys.iter().copied()).closest(word);
    closest.or_else(|| {
        let word = normalize_word(word);
        let mut short = keys.iter().copied().filter(|key| key.len() == 4);
        short.find(|key| word.len() <= 5 && distance(&word, &key.to_lowercase()) == 1)
    })
}

/// Returns the name most similar to `word`, however much it differs. The first one wins a tie.
pub fn nearest_name<'a>(word: &str, names: &'a [String]) -> Option<&'a str> {
    let word = normalize_word(&String::from_iter(
        word.chars().take(COMPARED_WORD_CHARS_MAX),
    ));
    let names = names.iter().map(String::as_str);
    names.min_by_key(|name| distance(&word, &normalize_word(name)))
}

/// Returns the known names that are similar to the unknown `word`: up to a third of the letters may
/// differ. A name also matches if it differs only in case, in the order of its parts (`db-orders`
/// for `orders-db`), or by a prefix such as `project/`.
pub fn similar_names<'a>(word: &str, names: &[&'a str]) -> Vec<&'a str> {
    let wanted = word.to_lowercase();
    let mut close: Vec<(usize, &str)> = names
        .iter()
        .filter_map(|name| {
            let candidate = name.to_lowercase();
            if candidate.split('/').any(|part| part == wanted) {
                return Some((0, *name));
            }
            let lengths = [&wanted, &candidate].map(|name| name.chars().count());
            let (length, excess) = (lengths[0].max(lengths[1]), lengths[0].abs_diff(lengths[1]));
            // Skip the edit distance if the lengths differ too much: it takes quadratic time, and
            // the word may come from the network.
            let distance = match excess * 3 > length {
                true => excess,
                false => strsim::damerau_levenshtein(&wanted, &candidate),
            };
            let contains = lengths[0] >= SUBSTRING_MATCH_CHARS_MIN
                && (candidate.contains(&wanted) || wanted.contains(&candidate));
            (distance * 3 <= length
                || contains
                || sorted_name_parts(&wanted) == sorted_name_parts(&candidate))
            .then_some((distance, *name))
        })
        .collect();
    close.sort_unstable();
    close.dedup();
    close.truncate(SUGGESTIONS_MAX);
    close.into_iter().map(|(_, name)| name).collect()
}

/// Returns the parts of a name such as `orders-db` in alphabetical order.
fn sorted_name_parts(name: &str) -> Vec<&str> {
    let mut parts: Vec<&str> = name.split(['-', '_', '.', '/']).collect();
    parts.sort_unstable();
    parts
}

/// Normalises a word: removes separators and converts it to lower case.
pub fn normalize_word(word: &str) -> String {
    let separators = ['_', '-', '.', ' '];
    let kept = word.chars().filter(|char| !separators.contains(char));
    kept.flat_map(char::to_lowercase).collect()
}

/// Whether `written` is a misspelling of `correct`. One edit is allowed per five letters of
/// `correct`, up to two edits.
pub fn is_typo(written: &str, correct: &str) -> bool {
    let allowed = EDIT_DISTANCE_MAX.min(correct.chars().count() / 5);
    // Check the cheap lower bound first. Speed matters, because at startup the agent compares every
    // environment variable with all the names that it knows.
    edit_distance_lower_bound(written, correct) <= allowed && distance(written, correct) <= allowed
}

/// Returns a lower bound of the edit distance, by counting the letters that one word has and the
/// other lacks. This is about 100 times faster than computing the exact distance.
fn edit_distance_lower_bound(written: &str, correct: &str) -> usize {
    let mut surplus = [0_i32; 256];
    written
        .bytes()
        .for_each(|byte| surplus[usize::from(byte)] += 1);
    correct
        .bytes()
        .for_each(|byte| surplus[usize::from(byte)] -= 1);
    let more: i32 = surplus.iter().filter(|count| **count > 0).sum();
    let fewer: i32 = surplus.iter().filter(|count| **count < 0).sum();
    more.max(-fewer).unsigned_abs() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_word_is_suggested_within_the_maximum_distance() {
        let vocabulary = ["SIDECAR_SEEDS", "SIDECAR_PROXY", "SIDECAR_BIND_IP"];
        let vocabulary = SpellingDictionary::from_iter(vocabulary);
        let closest = |word| vocabulary.closest(word);
        assert_eq!(closest("SIDECAR_SEED"), Some("SIDECAR_SEEDS"));
        assert_eq!(closest("SIDECR_PROXI"), Some("SIDECAR_PROXY"));
        assert_eq!(closest("sidecar-bind-ip"), Some("SIDECAR_BIND_IP"));
        assert_eq!(closest("SIDECAR_NONSENSE"), None);
        assert_eq!(closest(&"SIDECAR_SEEDS".repeat(100_000)), None);
    }

    #[test]
    fn similar_names_are_found() {
        let services = ["orders-db", "orders", "web", "payments", "Cart", "shop/mq"];
        for (word, names) in [
            ("order-db", &["orders-db"][..]),
            ("db-orders", &["orders-db"]),
            ("wbe", &["web"]),
            ("cart", &["Cart"]),
            ("paymnets", &["payments"]),
            ("pay", &["payments"]),
            ("mq", &["shop/mq"]),
            ("nothing", &[]),
            ("x", &[]),
        ] {
            let suggested = similar_names(word, &services);
            let has_all = names.iter().all(|name| suggested.contains(name));
            assert!(
                has_all && suggested.is_empty() == names.is_empty(),
                "{word}: {suggested:?}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn lower_bound_never_exceeds_the_edit_distance(one in "[a-d]{0,8}", other in "[a-d]{0,8}") {
            proptest::prop_assert!(edit_distance_lower_bound(&one, &other) <= distance(&one, &other));
        }
    }
}
