//! Methods of Go's `time.Time` and `time.Duration` that a template can call.

use jiff::SignedDuration;

use crate::time::{Duration, NANOS_PER_SECOND, Time};
use crate::time_format;
use crate::value::{NamedInt, Value};

/// Go's zero time, the start of the year 1, in Unix seconds.
const GO_ZERO_TIME_UNIX_SECONDS: i128 = -62_135_596_800;

impl Time {
    /// Calls a method of `time.Time`; `None` if it does not exist.
    pub(crate) fn call_method(
        self,
        method: &str,
        arguments: &[Value],
    ) -> Option<Result<Value, String>> {
        if let Some(value) = self.call_without_arguments(method) {
            return Some(expect_no_arguments(method, arguments).map(|()| value));
        }
        let order = || {
            convert_single_argument(method, arguments, as_time)
                .map(|other| self.timestamp.cmp(&other.timestamp))
        };
        let result = match method {
            "Add" => convert_single_argument(method, arguments, as_duration)
                .and_then(|by| self.add_duration(by)),
            "AddDate" => self.add_date(arguments),
            "After" => order().map(|order| order.is_gt().into()),
            "Before" => order().map(|order| order.is_lt().into()),
            "Compare" => order().map(|order| Value::Int(order as i64)),
            "Equal" => order().map(|order| order.is_eq().into()),
            "Format" => convert_single_argument(method, arguments, |value| {
                value.as_str().map(ToOwned::to_owned).ok_or("string")
            })
            .map(|layout| time_format::format(self, &layout).into()),
            "Sub" => convert_single_argument(method, arguments, as_time).map(|other| {
                Value::Duration(Duration::from_nanos_saturating(
                    self.timestamp.as_nanosecond() - other.timestamp.as_nanosecond(),
                ))
            }),
            _ => return None,
        };
        Some(result)
    }

    fn call_without_arguments(self, method: &str) -> Option<Value> {
        let civil = self.civil_datetime();
        let nanosecond = self.timestamp.as_nanosecond();
        let int = |number: i64| Some(Value::Int(number));
        let named = |type_name: &'static str, number: i64, name: &'static str| {
            Some(Value::Named(NamedInt {
                type_name,
                number,
                name,
            }))
        };
        match method {
            "Year" => int(civil.year().into()),
            "Month" => named("time.Month", civil.month().into(), self.month_name()),
            "Day" => int(civil.day().into()),
            "Hour" => int(civil.hour().into()),
            "Minute" => int(civil.minute().into()),
            "Second" => int(civil.second().into()),
            "Nanosecond" => int(civil.subsec_nanosecond().into()),
            "YearDay" => int(civil.date().day_of_year().into()),
            "Weekday" => named(
                "time.Weekday",
                self.weekday_from_sunday(),
                self.weekday_name(),
            ),
            "Unix" => Some(Value::Int64(whole_units_in(nanosecond, NANOS_PER_SECOND))),
            "UnixMilli" => Some(Value::Int64(whole_units_in(nanosecond, 1_000_000))),
            "UnixMicro" => Some(Value::Int64(whole_units_in(nanosecond, 1_000))),
            // Go's result is undefined if the time does not fit into an `i64` of nanoseconds. Here
            // it saturates.
            "UnixNano" => Some(Value::Int64(Duration::from_nanos_saturating(nanosecond).0)),
            "IsZero" => Some(
                (nanosecond == GO_ZERO_TIME_UNIX_SECONDS * i128::from(NANOS_PER_SECOND)).into(),
            ),
            "Local" | "UTC" => Some(Self::utc(self.timestamp).into()),
            "String" => Some(self.to_string().into()),
            _ => None,
        }
    }

    fn add_duration(self, by: Duration) -> Result<Value, String> {
        let timestamp = self
            .timestamp
            .checked_add(SignedDuration::from_nanos(by.0))
            .map_err(|_| format!("{self} plus {by} is out of range"))?;
        Ok(Self { timestamp, ..self }.into())
    }

    fn add_date(self, arguments: &[Value]) -> Result<Value, String> {
        let [years, months, days] = arguments else {
            return Err(arity_error("AddDate", 3, arguments.len()));
        };
        let out_of_range = || format!("{self} plus {years}, {months}, {days} is out of range");
        let number = |value: &Value| {
            let number = value
                .as_int()
                .ok_or_else(|| type_error("AddDate", "int", value))?;
            // Limit the magnitude so that the arithmetic below cannot overflow. Larger numbers
            // would give a date out of range anyway.
            (number.abs_diff(0) < 10_000_000)
                .then_some(number)
                .ok_or_else(out_of_range)
        };
        let civil = self.civil_datetime();
        // As in Go, a day past the end of its month continues into the next month.
        let month = i64::from(civil.month()) - 1 + number(months)?;
        let year = i64::from(civil.year()) + number(years)? + month.div_euclid(12);
        let month = month.rem_euclid(12) + 1;
        let days = i64::from(civil.day()) - 1 + number(days)?;
        let first = i16::try_from(year)
            .ok()
            .and_then(|year| jiff::civil::Date::new(year, month as i8, 1).ok())
            .ok_or_else(out_of_range)?;
        let date = first
            .checked_add(SignedDuration::from_hours(days * 24))
            .map_err(|_| out_of_range())?;
        let timestamp = self
            .offset
            .to_timestamp(date.to_datetime(civil.time()))
            .map_err(|_| out_of_range())?;
        Ok(Self { timestamp, ..self }.into())
    }
}

impl Duration {
    /// Calls a method of `time.Duration`; `None` if it does not exist.
    pub(crate) fn call_method(
        self,
        method: &str,
        arguments: &[Value],
    ) -> Option<Result<Value, String>> {
        let value = match method {
            "Hours" => Value::Float(self.as_fractional_units(3600 * NANOS_PER_SECOND)),
            "Minutes" => Value::Float(self.as_fractional_units(60 * NANOS_PER_SECOND)),
            "Seconds" => Value::Float(self.as_fractional_units(NANOS_PER_SECOND)),
            "Milliseconds" => Value::Int64(self.0 / 1_000_000),
            "Microseconds" => Value::Int64(self.0 / 1_000),
            "Nanoseconds" => Value::Int64(self.0),
            "Abs" => Value::Duration(Self(self.0.saturating_abs())),
            "String" => self.to_string().into(),
            "Round" => {
                return Some(
                    convert_single_argument(method, arguments, as_duration)
                        .map(|to| Value::Duration(self.round(to))),
                );
            }
            "Truncate" => {
                return Some(
                    convert_single_argument(method, arguments, as_duration).map(|to| {
                        let rest = if to.0 > 0 { self.0 % to.0 } else { 0 };
                        Value::Duration(Self(self.0 - rest))
                    }),
                );
            }
            _ => return None,
        };
        Some(expect_no_arguments(method, arguments).map(|()| value))
    }
}

fn whole_units_in(nanosecond: i128, unit: i64) -> i64 {
    Duration::from_nanos_saturating(nanosecond.div_euclid(unit.into())).0
}

/// Checks that `method` has no arguments.
fn expect_no_arguments(method: &str, arguments: &[Value]) -> Result<(), String> {
    match arguments.len() {
        0 => Ok(()),
        count => Err(arity_error(method, 0, count)),
    }
}

/// Returns the only argument of `method`, converted by `read`. If the conversion fails, `read`
/// returns the name of the expected type for the error message.
fn convert_single_argument<T>(
    method: &str,
    arguments: &[Value],
    read: impl Fn(&Value) -> Result<T, &'static str>,
) -> Result<T, String> {
    let [argument] = arguments else {
        return Err(arity_error(method, 1, arguments.len()));
    };
    read(argument).map_err(|expected| type_error(method, expected, argument))
}

fn as_time(value: &Value) -> Result<Time, &'static str> {
    match value {
        Value::Time(time) => Ok(*time),
        _ => Err("time.Time"),
    }
}

/// Converts a method's argument to a duration. A plain integer is accepted as nanoseconds, because
/// that is how a numeric literal arrives.
fn as_duration(value: &Value) -> Result<Duration, &'static str> {
    match value {
        Value::Duration(duration) => Ok(*duration),
        Value::Int(nanoseconds) => Ok(Duration(*nanoseconds)),
        _ => Err("time.Duration"),
    }
}

fn arity_error(method: &str, want: usize, count: usize) -> String {
    format!("wrong number of args for {method}: want {want} got {count}")
}

fn type_error(method: &str, expected: &str, value: &Value) -> String {
    format!(
        "wrong type for value of {method}; expected {expected}; got {}",
        value.type_name()
    )
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;

    use super::*;

    fn at(text: &str) -> Time {
        Time::utc(text.parse().unwrap())
    }

    fn call(value: Time, method: &str, arguments: &[Value]) -> String {
        value
            .call_method(method, arguments)
            .unwrap()
            .unwrap()
            .to_string()
    }

    #[test]
    fn durations_print_as_go_prints_them() {
        for (nanoseconds, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1µs"),
            (2_200_000, "2.2ms"),
            (3_300_000_000, "3.3s"),
            (245 * NANOS_PER_SECOND, "4m5s"),
            (245_001_000_000, "4m5.001s"),
            (-3_605 * NANOS_PER_SECOND, "-1h0m5s"),
            (i64::MAX, "2562047h47m16.854775807s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(Duration(nanoseconds).to_string(), text);
        }
    }

    #[test]
    fn time_fields_use_the_offset() {
        let offset = Offset::constant(2);
        let time = Time::with_offset("2026-02-03T23:15:27.5Z".parse().unwrap(), offset);
        assert_eq!(time.to_string(), "2026-02-04 01:15:27.5 +0200 +0200");
        assert_eq!(call(time, "Day", &[]), "4");
        assert_eq!(call(time, "Month", &[]), "February");
        assert_eq!(call(time, "Weekday", &[]), "Wednesday");
        assert_eq!(call(time, "YearDay", &[]), "35");
        assert_eq!(call(time, "UTC", &[]), "2026-02-03 23:15:27.5 +0000 UTC");
        assert_eq!(call(at("1969-12-31T23:59:59.5Z"), "Unix", &[]), "-1");
    }

    #[test]
    fn times_are_added_subtracted_and_compared() {
        let (early, late) = (at("2026-01-31T00:00:00Z"), at("2026-02-01T01:00:00Z"));
        assert_eq!(call(late, "Sub", &[early.into()]), "25h0m0s");
        assert_eq!(call(early, "Before", &[late.into()]), "true");
        assert_eq!(call(early, "Compare", &[late.into()]), "-1");
        let second = call(early, "Add", &[Value::Int(NANOS_PER_SECOND)]);
        assert_eq!(second, "2026-01-31 00:00:01 +0000 UTC");
        let month = call(early, "AddDate", &[0, 1, 0].map(Value::Int));
        assert_eq!(month, "2026-03-03 00:00:00 +0000 UTC");
        assert!(
            early
                .call_method("Add", &[Value::Int(i64::MAX)])
                .unwrap()
                .is_ok()
        );
        let years = [9_000, 0, 0].map(Value::Int);
        assert!(early.call_method("AddDate", &years).unwrap().is_err());
        assert!(early.call_method("Sub", &["x".into()]).unwrap().is_err());
        assert!(early.call_method("Unix", &["x".into()]).unwrap().is_err());
        assert!(early.call_method("Nope", &[]).is_none());
    }

    #[test]
    fn durations_are_rounded_half_away_from_zero() {
        let half = Duration(-1_500_000_000);
        assert_eq!(half.round(Duration(NANOS_PER_SECOND)).to_string(), "-2s");
        let positive = Duration(2_500_000_000);
        assert_eq!(positive.round(Duration(NANOS_PER_SECOND)).to_string(), "3s");
        let call = |method: &str| {
            half.call_method(method, &[Value::Int(NANOS_PER_SECOND)])
                .unwrap()
                .unwrap()
        };
        assert_eq!(call("Truncate").to_string(), "-1s");
        let seconds = half.call_method("Seconds", &[]).unwrap().unwrap();
        assert_eq!(seconds.to_string(), "-1.5");
    }
}
