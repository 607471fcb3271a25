//! `print`, `println` and `printf`: Go's `fmt` for the values of a template.
//!
//! The reference is Go's `fmt/print.go`, including its output for a wrong verb or a missing
//! argument. `%#v` prints as `%v`, and `%x` does not accept floating-point numbers.

use std::fmt;

use crate::format::{FormatSpec, write_type_and_value};
use crate::output::BoundedOutput;
use crate::value::Value;

/// Go's limit on widths and precisions.
const WIDTH_OR_PRECISION_MAX: usize = 1_000_000;

/// Formats the value as Go's `fmt.Print` does; nil is `<nil>`. The output size limit does not
/// apply, so this is meant only for error messages and for objects that print their fields.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut output = BoundedOutput::new(isize::MAX as usize);
        print_value(self, &mut output);
        f.write_str(&output.into_text())
    }
}

/// Formats `value` as `%v`.
pub(crate) fn print_value(value: &Value, output: &mut BoundedOutput) {
    FormatSpec::for_verb('v').write_value(value, output);
}

/// `fmt.Sprint`: adds a space between two arguments if neither is a string.
pub(crate) fn print(arguments: &[Value], output: &mut BoundedOutput) {
    let mut after_string = true;
    for argument in arguments {
        let is_string = matches!(argument, Value::String(_));
        if !is_string && !after_string {
            output.push(' ');
        }
        print_value(argument, output);
        after_string = is_string;
    }
}

/// `fmt.Sprintln`: adds a space between all arguments, and a newline.
pub(crate) fn println(arguments: &[Value], output: &mut BoundedOutput) {
    for (index, argument) in arguments.iter().enumerate() {
        if index > 0 {
            output.push(' ');
        }
        print_value(argument, output);
    }
    output.push('\n');
}

/// Formats the arguments as Go's `fmt.Sprintf` does.
pub(crate) fn printf(format: &str, arguments: &[Value], output: &mut BoundedOutput) {
    let mut printer = PrintfState {
        format,
        position: 0,
        arguments,
        next_argument: 0,
        uses_argument_indexes: false,
        good_index: true,
    };
    while let Some(percent) = format[printer.position..].find('%') {
        output.push_str(&format[printer.position..printer.position + percent]);
        printer.position += percent + 1;
        printer.write_directive(output);
        if output.has_exceeded_size_limit() {
            return;
        }
    }
    output.push_str(&format[printer.position..]);
    printer.write_extra_arguments(output);
}

struct PrintfState<'a> {
    format: &'a str,
    position: usize,
    arguments: &'a [Value],
    /// Index of the next argument.
    next_argument: usize,
    /// Whether any directive selected its argument by index, in which case leftover arguments are
    /// not an error.
    uses_argument_indexes: bool,
    good_index: bool,
}

impl PrintfState<'_> {
    fn peek(&self) -> Option<u8> {
        self.format.as_bytes().get(self.position).copied()
    }

    /// Formats one directive, starting after its percent sign.
    fn write_directive(&mut self, output: &mut BoundedOutput) {
        let mut spec = FormatSpec::for_verb('v');
        self.good_index = true;
        self.parse_flags(&mut spec);
        let mut after_index = self.parse_argument_index();
        if self.peek() == Some(b'*') {
            self.position += 1;
            match self.take_width_argument() {
                Some(width) => {
                    spec.minus |= width < 0;
                    spec.width = Some(width.unsigned_abs() as usize);
                }
                None => output.push_str("%!(BADWIDTH)"),
            }
            after_index = false;
        } else {
            spec.width = self.parse_width();
            if after_index && spec.width.is_some() {
                self.good_index = false;
            }
        }
        if self.peek() == Some(b'.') {
            self.position += 1;
            if after_index {
                self.good_index = false;
            }
            after_index = self.parse_argument_index();
            if self.peek() == Some(b'*') {
                self.position += 1;
                spec.precision = self
                    .take_width_argument()
                    .and_then(|precision| usize::try_from(precision).ok());
                if spec.precision.is_none() {
                    output.push_str("%!(BADPREC)");
                }
                after_index = false;
            } else {
                spec.precision = Some(self.parse_width().unwrap_or(0));
            }
        }
        if !after_index {
            self.parse_argument_index();
        }
        self.write_verb(spec, output);
    }

    fn parse_flags(&mut self, spec: &mut FormatSpec) {
        loop {
            match self.peek() {
                Some(b'#') => spec.sharp = true,
                Some(b'0') => spec.zero = true,
                Some(b'+') => spec.plus = true,
                Some(b'-') => spec.minus = true,
                Some(b' ') => spec.space = true,
                _ => return,
            }
            self.position += 1;
        }
    }

    fn write_verb(&mut self, mut spec: FormatSpec, output: &mut BoundedOutput) {
        let Some(verb) = self.format[self.position..].chars().next() else {
            output.push_str("%!(NOVERB)");
            return;
        };
        self.position += verb.len_utf8();
        spec.verb = verb;
        if verb == '%' {
            output.push('%');
        } else if !self.good_index {
            output.push_str(&format!("%!{verb}(BADINDEX)"));
        } else if let Some(argument) = self.arguments.get(self.next_argument) {
            self.next_argument += 1;
            spec.write_value(argument, output);
        } else {
            output.push_str(&format!("%!{verb}(MISSING)"));
        }
    }

    /// Parses a width or precision. If the number is too large, the rest of the format string is
    /// skipped, as in Go.
    fn parse_width(&mut self) -> Option<usize> {
        let rest = &self.format[self.position..];
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        if digits == 0 {
            return None;
        }
        match rest[..digits].parse() {
            Ok(number) if number <= WIDTH_OR_PRECISION_MAX => {
                self.position += digits;
                Some(number)
            }
            _ => {
                self.position = self.format.len();
                None
            }
        }
    }

    /// Takes a width or precision from the arguments.
    fn take_width_argument(&mut self) -> Option<i64> {
        let argument = self.arguments.get(self.next_argument)?;
        self.next_argument += 1;
        argument
            .as_int()
            .filter(|number| number.unsigned_abs() <= WIDTH_OR_PRECISION_MAX as u64)
    }

    /// Parses `[n]`, which selects the next argument. Returns whether it was present.
    fn parse_argument_index(&mut self) -> bool {
        if self.peek() != Some(b'[') {
            return false;
        }
        self.uses_argument_indexes = true;
        let Some(length) = self.format[self.position..].find(']') else {
            self.position += 1;
            self.good_index = false;
            return false;
        };
        let number = self.format[self.position + 1..self.position + length].parse::<usize>();
        self.position += length + 1;
        match number {
            Ok(number) if (1..=self.arguments.len()).contains(&number) => {
                self.next_argument = number - 1;
            }
            _ => self.good_index = false,
        }
        true
    }

    fn write_extra_arguments(&self, output: &mut BoundedOutput) {
        if self.uses_argument_indexes || self.next_argument >= self.arguments.len() {
            return;
        }
        output.push_str("%!(EXTRA ");
        for (index, argument) in self.arguments[self.next_argument..].iter().enumerate() {
            if index > 0 {
                output.push_str(", ");
            }
            write_type_and_value(argument, output);
        }
        output.push(')');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sprintf(format: &str, arguments: &[Value]) -> String {
        let mut output = BoundedOutput::new(100_000);
        printf(format, arguments, &mut output);
        output.into_text()
    }

    #[test]
    fn verbs_flags_and_widths_match_go() {
        let texts = |texts: &[&str]| Vec::from_iter(texts.iter().copied().map(Value::from));
        let ints = |numbers: &[i64]| Vec::from_iter(numbers.iter().copied().map(Value::Int));
        let floats = |numbers: &[f64]| Vec::from_iter(numbers.iter().copied().map(Value::Float));
        let list = |items: Vec<Value>| vec![Value::list(items)];
        let mixed = vec![Value::Int(1), "a".into(), Value::Nil];
        for (format, arguments, expected) in [
            ("%s|%%", texts(&["héy"]), "héy|%"),
            ("%6s|%-6s|", texts(&["a", "b"]), "     a|b     |"),
            ("%06s %.2s", texts(&["héy"; 2]), "000héy hé"),
            ("%q %+q %#q", texts(&["é"; 3]), r#""é" "\u00e9" `é`"#),
            ("%x % X %#x", texts(&["az"; 3]), "617a 61 7A 0x617a"),
            ("%d|%6d|%-6d|", ints(&[-42; 3]), "-42|   -42|-42   |"),
            ("%06d %.5d", ints(&[-42; 2]), "-00042 -00042"),
            ("%+d % d", vec![Value::Int(1), Value::Int64(2)], "+1  2"),
            ("%x %X %#x", ints(&[255; 3]), "ff FF 0xff"),
            ("%o %#o %O %b", ints(&[8, 8, 8, 5]), "10 010 0o10 101"),
            ("%c %q %U %#U", ints(&[233; 4]), "é 'é' U+00E9 U+00E9 'é'"),
            ("%v %g", floats(&[1.5, 1e6]), "1.5 1e+06"),
            ("%.2f %e", floats(&[2.345, 1.0]), "2.35 1.000000e+00"),
            ("%08.3f|%+.1f", floats(&[-1.5, 1.5]), "-001.500|+1.5"),
            ("%t %v", vec![true.into(), false.into()], "true false"),
            ("%5t|", vec![true.into()], " true|"),
            ("%T %T %T", mixed.clone(), "int string <nil>"),
            ("%v", list(mixed), "[1 a <nil>]"),
            ("%s %[1]q", list(texts(&["a", "b"])), r#"[a b] ["a" "b"]"#),
            ("%*d|%-*d|", ints(&[4, 1, 3, 2]), "   1|2  |"),
            ("%.*f", vec![Value::Int(1), Value::Float(2.55)], "2.5"),
            ("%[2]d %[1]d", ints(&[1, 2]), "2 1"),
        ] {
            assert_eq!(sprintf(format, &arguments), expected, "{format}");
        }
    }

    #[test]
    fn format_errors_are_printed_as_in_go() {
        for (format, arguments, expected) in [
            ("%d", &["hi".into()][..], "%!d(string=hi)"),
            ("%s", &[Value::Int(1)], "%!s(int=1)"),
            ("%z", &[Value::Int64(1)], "%!z(int64=1)"),
            ("%d", &[Value::Nil], "%!d(<nil>)"),
            ("%v", &[Value::Nil], "<nil>"),
            ("%d %d", &[Value::Int(1)], "1 %!d(MISSING)"),
            (
                "x",
                &[Value::Int(1), "a".into(), Value::Nil],
                "x%!(EXTRA int=1, string=a, <nil>)",
            ),
            ("100%", &[], "100%!(NOVERB)"),
            ("%[3]d", &[Value::Int(1)], "%!d(BADINDEX)"),
            ("%[x]d", &[Value::Int(1)], "%!d(BADINDEX)"),
            ("%*d", &["a".into(), Value::Int(1)], "%!(BADWIDTH)1"),
            ("%.*d", &[Value::Int(-1), Value::Int(1)], "%!(BADPREC)1"),
            ("%9999999d", &[Value::Int(1)], "%!(NOVERB)%!(EXTRA int=1)"),
        ] {
            assert_eq!(sprintf(format, arguments), expected, "{format}");
        }
    }

    #[test]
    fn wide_directive_stops_at_the_limit() {
        let mut output = BoundedOutput::new(100);
        printf("%1000000d%1000000d", &[1, 2].map(Value::Int), &mut output);
        assert!(output.has_exceeded_size_limit());
        assert!(output.into_text().len() <= 100);
    }
}
