//! Literals: numbers, characters and quoted strings, with the syntax of Go (`strconv.ParseInt` with
//! base 0, `strconv.UnquoteChar`, `strconv.Unquote`).
//!
//! Imaginary numbers and hexadecimal floating-point numbers, which Go supports, are rejected with a
//! specific error.

/// A numeric literal. As in Go, it has no type until it is used, so it stores its value both as an
/// integer and as a float.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct NumberLiteral {
    /// The value as an integer, if it is integral and fits.
    pub(crate) integer: Option<i64>,
    pub(crate) float: f64,
    /// Whether the literal was written as a floating-point number, which makes float its default
    /// type.
    pub(crate) written_as_float: bool,
}

impl From<i64> for NumberLiteral {
    fn from(integer: i64) -> Self {
        Self {
            integer: Some(integer),
            float: integer as f64,
            written_as_float: false,
        }
    }
}

/// Parses a number token.
pub(crate) fn parse_number(text: &str) -> Result<NumberLiteral, String> {
    if text.ends_with('i') {
        return Err(format!("imaginary numbers are not supported: {text:?}"));
    }
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let lower = digits.to_ascii_lowercase();
    if lower.starts_with("0x") && lower.contains(['.', 'p']) {
        return Err(format!(
            "hexadecimal floating-point numbers are not supported: {text:?}"
        ));
    }
    if !underscores_separate_digits(&lower) {
        return Err(format!("illegal number syntax: {text:?}"));
    }
    let plain = lower.replace('_', "");
    if plain.contains(['.', 'e']) && !plain.starts_with("0x") {
        return parse_float(text, negative, &plain);
    }
    let (body, radix) = split_radix(&plain);
    if body.is_empty() || !body.chars().all(|c| c.is_digit(radix)) {
        return Err(format!("illegal number syntax: {text:?}"));
    }
    let magnitude =
        i128::from_str_radix(body, radix).map_err(|_| format!("integer overflow: {text:?}"))?;
    let value = if negative { -magnitude } else { magnitude };
    let integer = i64::try_from(value).map_err(|_| format!("integer overflow: {text:?}"))?;
    Ok(integer.into())
}

/// Splits a lower-case integer literal into its digits and the radix that its prefix selects.
pub fn split_radix(lower: &str) -> (&str, u32) {
    match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (lower, 10),
    }
}

fn parse_float(text: &str, negative: bool, plain: &str) -> Result<NumberLiteral, String> {
    let magnitude: f64 = plain
        .parse()
        .map_err(|_| format!("illegal number syntax: {text:?}"))?;
    if !magnitude.is_finite() {
        return Err(format!("number out of range: {text:?}"));
    }
    let float = if negative { -magnitude } else { magnitude };
    // Check the range first, because the cast to `i64` would silently saturate at 2^63.
    let integral = float.trunc() == float && float.abs() < 9_223_372_036_854_775_808.0;
    let integer = integral.then_some(float as i64);
    Ok(NumberLiteral {
        integer,
        float,
        written_as_float: true,
    })
}

/// Checks that underscores stand only between digits, or between a base prefix and a digit.
fn underscores_separate_digits(lower: &str) -> bool {
    let radix = if lower.starts_with("0x") { 16 } else { 10 };
    let is_digit = |char: char| char.is_digit(radix);
    lower.match_indices('_').all(|(at, _)| {
        let (before, after) = (&lower[..at], &lower[at + 1..]);
        (before.ends_with(is_digit) || matches!(before, "0x" | "0o" | "0b"))
            && after.starts_with(is_digit)
    })
}

/// Parses a character constant with its quotes. Its value is its code point.
pub(crate) fn parse_char_constant(text: &str) -> Result<NumberLiteral, String> {
    let malformed = || format!("malformed character constant: {text}");
    let body = text
        .get(1..text.len().saturating_sub(1))
        .ok_or_else(malformed)?;
    let (unit, rest) = unquote_char(body, '\'').ok_or_else(malformed)?;
    if !rest.is_empty() {
        return Err(malformed());
    }
    let code = match unit {
        Unescaped::Char(c) => i64::from(u32::from(c)),
        Unescaped::Byte(b) => i64::from(b),
    };
    Ok(code.into())
}

/// Parses a quoted string with its quotes. Bytes that are not valid UTF-8 become U+FFFD.
pub(crate) fn parse_quoted_string(text: &str) -> Result<String, String> {
    let invalid = || format!("invalid string literal: {text}");
    let mut rest = text
        .get(1..text.len().saturating_sub(1))
        .ok_or_else(invalid)?;
    let mut bytes = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let (unit, after) = unquote_char(rest, '"').ok_or_else(invalid)?;
        match unit {
            Unescaped::Char(c) => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            Unescaped::Byte(b) => bytes.push(b),
        }
        rest = after;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses a raw string with its back quotes; carriage returns are dropped, as in Go.
pub(crate) fn parse_raw_string(text: &str) -> String {
    text.trim_matches('`').replace('\r', "")
}

enum Unescaped {
    Char(char),
    /// A single byte from a `\x` or octal escape. It need not be a whole UTF-8 character.
    Byte(u8),
}

fn unquote_char(text: &str, quote: char) -> Option<(Unescaped, &str)> {
    let mut chars = text.chars();
    let first = chars.next()?;
    if first == quote {
        return None;
    }
    if first != '\\' {
        return Some((Unescaped::Char(first), chars.as_str()));
    }
    let escape = chars.next()?;
    let rest = chars.as_str();
    let simple = |c| Some((Unescaped::Char(c), rest));
    match escape {
        'a' => simple('\u{7}'),
        'b' => simple('\u{8}'),
        'f' => simple('\u{c}'),
        'n' => simple('\n'),
        'r' => simple('\r'),
        't' => simple('\t'),
        'v' => simple('\u{b}'),
        '\\' => simple('\\'),
        '\'' | '"' if escape == quote => simple(quote),
        'x' => {
            let (code, rest) = parse_fixed_digits(rest, 2, 16)?;
            Some((Unescaped::Byte(u8::try_from(code).ok()?), rest))
        }
        'u' | 'U' => {
            let (code, rest) = parse_fixed_digits(rest, if escape == 'u' { 4 } else { 8 }, 16)?;
            Some((Unescaped::Char(char::from_u32(code)?), rest))
        }
        '0'..='7' => {
            let (code, rest) = parse_fixed_digits(&text[1..], 3, 8)?;
            Some((Unescaped::Byte(u8::try_from(code).ok()?), rest))
        }
        _ => None,
    }
}

fn parse_fixed_digits(text: &str, count: usize, radix: u32) -> Option<(u32, &str)> {
    let body = text.get(..count)?;
    if !body.chars().all(|c| c.is_digit(radix)) {
        return None;
    }
    Some((u32::from_str_radix(body, radix).ok()?, &text[count..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_in_every_base() {
        for (text, value) in [
            ("0", 0),
            ("-3", -3),
            ("+7", 7),
            ("017", 15),
            ("0o17", 15),
            ("0x1F", 31),
            ("0b101", 5),
            ("1_000", 1000),
            ("0x_ff", 255),
            ("-9223372036854775808", i64::MIN),
        ] {
            let number = parse_number(text).unwrap();
            assert_eq!(number.integer, Some(value), "{text}");
            assert!(!number.written_as_float, "{text}");
        }
    }

    #[test]
    fn integral_float_is_also_an_integer() {
        let thousand = parse_number("1e3").unwrap();
        assert_eq!((thousand.integer, thousand.float), (Some(1000), 1000.0));
        assert!(thousand.written_as_float);
        assert_eq!(parse_number("1.5").unwrap().integer, None);
        assert_eq!(parse_number("1e40").unwrap().integer, None);
        assert_eq!(parse_number("9223372036854775808.0").unwrap().integer, None);
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for text in "08 0x 1__0 _ 1_ 1_.5 9223372036854775808 1e999 2i 0x1p4".split(' ') {
            assert!(parse_number(text).is_err(), "{text}");
        }
    }

    #[test]
    fn escapes_are_resolved() {
        assert_eq!(
            parse_quoted_string(r#""a\tb\n\"\\\x41\101\u00e9\U0001F600""#).unwrap(),
            "a\tb\n\"\\AAé😀"
        );
        assert_eq!(
            parse_quoted_string(r#""\xc3\xa9 \xff""#).unwrap(),
            "é \u{fffd}"
        );
        for bad in [r#""\z""#, r#""\'""#, r#""\x1""#, r#""\ud800""#, r#""\400""#] {
            assert!(parse_quoted_string(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_raw_string("`a\\n\r`"), "a\\n");
    }

    #[test]
    fn character_literal_yields_code_point() {
        assert_eq!(parse_char_constant("'a'").unwrap().integer, Some(97));
        assert_eq!(parse_char_constant(r"'\''").unwrap().integer, Some(39));
        assert_eq!(parse_char_constant("'é'").unwrap().integer, Some(233));
        for bad in ["''", "'ab'", r"'\''x'"] {
            assert!(parse_char_constant(bad).is_err(), "{bad}");
        }
    }
}
