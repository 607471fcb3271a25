//! Formats one value for one `printf` directive: padding, numbers and strings.
//!
//! The reference is Go's `fmt/format.go`.

use crate::output::BoundedOutput;
use crate::value::Value;
use crate::{escape, float};

/// A parsed `printf` directive such as `%-8.2f`: its flags, width, precision and verb.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FormatSpec {
    pub(crate) verb: char,
    pub(crate) minus: bool,
    pub(crate) plus: bool,
    pub(crate) sharp: bool,
    pub(crate) space: bool,
    pub(crate) zero: bool,
    pub(crate) width: Option<usize>,
    pub(crate) precision: Option<usize>,
}

impl FormatSpec {
    pub(crate) fn for_verb(verb: char) -> Self {
        Self {
            verb,
            ..Self::default()
        }
    }

    pub(crate) fn write_value(&self, value: &Value, output: &mut BoundedOutput) {
        if output.has_exceeded_size_limit() {
            return;
        }
        if self.verb == 'T' {
            let name = if matches!(value, Value::Nil) {
                "<nil>".into()
            } else {
                value.type_name()
            };
            self.write_string(&name, value, 's', output);
            return;
        }
        match value {
            Value::Nil if self.verb == 'v' => self.write_padded("<nil>", output),
            Value::Nil => self.write_bad_verb(value, output),
            Value::Bool(truth) if matches!(self.verb, 't' | 'v') => {
                self.write_padded(if *truth { "true" } else { "false" }, output);
            }
            Value::Bool(_) => self.write_bad_verb(value, output),
            Value::Int(number) | Value::Int64(number) => self.write_integer(*number, value, output),
            Value::Float(number) => self.write_float(*number, value, output),
            Value::String(text) => self.write_string(text, value, self.verb, output),
            Value::List(items) => self.write_list(items, output),
            Value::Map(map) => {
                output.push_str("map[");
                for (index, (key, value)) in map.entries.iter().enumerate() {
                    if index > 0 {
                        output.push(' ');
                    }
                    self.write_value(&key.as_str().into(), output);
                    output.push(':');
                    self.write_value(value, output);
                }
                output.push(']');
            }
            Value::Object(object) => {
                self.write_string(&object.to_go_string(), value, self.verb, output);
            }
            Value::Time(time) => self.write_string(&time.to_string(), value, self.verb, output),
            Value::Duration(duration) => {
                self.write_enum_value(&duration.to_string(), duration.nanoseconds(), value, output);
            }
            Value::Named(named) => self.write_enum_value(named.name, named.number, value, output),
        }
    }

    fn write_list(&self, items: &[Value], output: &mut BoundedOutput) {
        output.push('[');
        for (index, item) in items.iter().enumerate() {
            if output.has_exceeded_size_limit() {
                return;
            }
            if index > 0 {
                output.push(' ');
            }
            self.write_value(item, output);
        }
        output.push(']');
    }

    /// Formats an integer that has a name, such as a `time.Month`. Verbs that accept text print the
    /// name, and the others print the number.
    fn write_enum_value(&self, name: &str, number: i64, value: &Value, output: &mut BoundedOutput) {
        if matches!(self.verb, 'v' | 's' | 'x' | 'X' | 'q') {
            self.write_string(name, value, self.verb, output);
        } else {
            self.write_integer(number, value, output);
        }
    }

    fn write_bad_verb(&self, value: &Value, output: &mut BoundedOutput) {
        output.push_str(&format!("%!{}(", self.verb));
        write_type_and_value(value, output);
        output.push(')');
    }

    fn write_padded(&self, text: &str, output: &mut BoundedOutput) {
        self.write_padded_with(
            text,
            if self.zero && !self.minus { '0' } else { ' ' },
            output,
        );
    }

    fn write_padded_with(&self, text: &str, filler: char, output: &mut BoundedOutput) {
        let missing = self
            .width
            .map_or(0, |width| width.saturating_sub(text.chars().count()));
        if !self.minus {
            output.repeat(filler, missing);
        }
        output.push_str(text);
        if self.minus {
            output.repeat(' ', missing);
        }
    }

    fn write_integer(&self, number: i64, value: &Value, output: &mut BoundedOutput) {
        let magnitude = number.unsigned_abs();
        let (digits, prefix) = match self.verb {
            'v' | 'd' => (magnitude.to_string(), ""),
            'b' => (format!("{magnitude:b}"), if self.sharp { "0b" } else { "" }),
            'o' => (
                format!("{magnitude:o}"),
                if self.sharp && magnitude != 0 {
                    "0"
                } else {
                    ""
                },
            ),
            'O' => (format!("{magnitude:o}"), "0o"),
            'x' => (format!("{magnitude:x}"), if self.sharp { "0x" } else { "" }),
            'X' => (format!("{magnitude:X}"), if self.sharp { "0X" } else { "" }),
            'c' => {
                return self
                    .write_padded(char_or_replacement(number).encode_utf8(&mut [0; 4]), output);
            }
            'q' => {
                let character = String::from(char_or_replacement(number));
                return self.write_padded(&escape::quote(&character, '\'', self.plus), output);
            }
            'U' => return self.write_code_point(number, output),
            _ => return self.write_bad_verb(value, output),
        };
        let sign = self.sign_prefix(number < 0);
        let digits_min = match (self.precision, self.width) {
            (Some(0), _) if number == 0 => return self.write_padded_with("", ' ', output),
            (Some(precision), _) => precision,
            (None, Some(width)) if self.zero && !self.minus => width.saturating_sub(sign.len()),
            _ => 0,
        };
        let zeros = digits_min.saturating_sub(digits.len());
        // This allocation is bounded, because widths and precisions are limited.
        let text = format!("{sign}{prefix}{}{digits}", "0".repeat(zeros));
        self.write_padded_with(&text, ' ', output);
    }

    fn sign_prefix(&self, negative: bool) -> &'static str {
        match (negative, self.plus, self.space) {
            (true, ..) => "-",
            (_, true, _) => "+",
            (_, _, true) => " ",
            _ => "",
        }
    }

    fn write_code_point(&self, number: i64, output: &mut BoundedOutput) {
        let digits = self.precision.map_or(4, |precision| precision.max(4));
        let mut text = format!("{number:X}");
        text = format!("U+{}{text}", "0".repeat(digits.saturating_sub(text.len())));
        let c = char_or_replacement(number);
        if self.sharp && escape::is_printable(c) {
            text.push_str(&format!(" '{c}'"));
        }
        self.write_padded_with(&text, ' ', output);
    }

    fn write_float(&self, number: f64, value: &Value, output: &mut BoundedOutput) {
        let (verb, precision) = match self.verb {
            'v' | 'g' | 'G' => ('g', self.precision),
            'e' | 'E' => ('e', Some(self.precision.unwrap_or(6))),
            'f' | 'F' => ('f', Some(self.precision.unwrap_or(6))),
            _ => return self.write_bad_verb(value, output),
        };
        let text = float::format(number.abs(), verb, precision);
        let text = text.trim_start_matches('+');
        let text = if matches!(self.verb, 'E' | 'G') && number.is_finite() {
            text.to_ascii_uppercase()
        } else {
            text.to_owned()
        };
        // Go writes the sign of infinity even without the `+` flag.
        let plain = self.sign_prefix(number.is_sign_negative() && !number.is_nan());
        let sign = if number.is_infinite() && plain.is_empty() {
            "+"
        } else {
            plain
        };
        match self.width {
            Some(width) if self.zero && !self.minus && number.is_finite() => {
                output.push_str(sign);
                output.repeat('0', width.saturating_sub(sign.len() + text.len()));
                output.push_str(&text);
            }
            _ => self.write_padded_with(&format!("{sign}{text}"), ' ', output),
        }
    }

    fn write_string(&self, text: &str, value: &Value, verb: char, output: &mut BoundedOutput) {
        let cut = match self
            .precision
            .and_then(|count| text.char_indices().nth(count))
        {
            Some((end, _)) => &text[..end],
            None => text,
        };
        match verb {
            'v' | 's' => self.write_padded(cut, output),
            'q' if self.sharp
                && !cut
                    .chars()
                    .any(|c| c == '`' || (c.is_control() && c != '\t')) =>
            {
                self.write_padded(&format!("`{cut}`"), output);
            }
            'q' => self.write_padded(&escape::quote(cut, '"', self.plus), output),
            'x' | 'X' => self.write_padded(&self.encode_hex(text), output),
            _ => self.write_bad_verb(value, output),
        }
    }

    /// Returns the bytes of `text` in hexadecimal. The precision limits the number of input bytes.
    fn encode_hex(&self, text: &str) -> String {
        let upper = self.verb == 'X';
        let prefix = match (self.sharp, upper) {
            (true, true) => "0X",
            (true, false) => "0x",
            _ => "",
        };
        let bytes = &text.as_bytes()[..self.precision.unwrap_or(text.len()).min(text.len())];
        let mut hex = String::with_capacity(bytes.len() * 2 + 2);
        for (index, byte) in bytes.iter().enumerate() {
            if index > 0 && self.space {
                hex.push(' ');
            }
            if index == 0 || self.space {
                hex.push_str(prefix);
            }
            hex.push_str(&if upper {
                format!("{byte:02X}")
            } else {
                format!("{byte:02x}")
            });
        }
        hex
    }
}

/// Writes `type=value`, as Go does in its output for a bad verb and for extra arguments.
pub(crate) fn write_type_and_value(value: &Value, output: &mut BoundedOutput) {
    if !matches!(value, Value::Nil) {
        output.push_str(&value.type_name());
        output.push('=');
    }
    FormatSpec::for_verb('v').write_value(value, output);
}

fn char_or_replacement(number: i64) -> char {
    u32::try_from(number)
        .ok()
        .and_then(char::from_u32)
        .unwrap_or('\u{fffd}')
}
