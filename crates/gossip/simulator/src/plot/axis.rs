//! An axis: chooses the ticks, and maps values to positions.
//!
//! For any input, an axis has at least two ticks and finite ends, so no position is ever NaN.

/// Maximum number of steps on a linear axis.
const LINEAR_AXIS_STEPS_MAX: u32 = 6;
/// Maximum value on an axis. Real reports stay far below it.
const AXIS_VALUE_MAX: f64 = 1e15;

/// An axis from its first tick to its last one.
#[derive(Debug)]
pub(super) struct Axis {
    pub(super) ticks: Vec<f64>,
    /// Formats a tick.
    pub(super) label: fn(f64) -> String,
    scale: fn(f64) -> f64,
}

impl Axis {
    /// A linear axis from 0 to at least `high`, in steps of 1, 2 or 5 times a power of ten.
    pub(super) fn linear(high: f64, label: fn(f64) -> String) -> Self {
        let high = clamp_to_axis_range(high);
        let step = (0..)
            .flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
            .find(|step| step * f64::from(LINEAR_AXIS_STEPS_MAX) >= high)
            .unwrap_or(high);
        let steps = 0..=(high / step).ceil() as u32;
        Self {
            ticks: steps.map(|n| f64::from(n) * step).collect(),
            label,
            scale: std::convert::identity,
        }
    }

    /// A logarithmic axis with the powers of ten around `low` and `high`. It begins at 1 or above.
    pub(super) fn logarithmic(low: f64, high: f64, label: fn(f64) -> String) -> Self {
        let first = clamp_to_axis_range(low).log10().floor() as i32;
        let last = (clamp_to_axis_range(high).log10().ceil() as i32).max(first + 1);
        Self {
            ticks: (first..=last).map(|power| 10_f64.powi(power)).collect(),
            label,
            scale: f64::log10,
        }
    }

    /// Returns the position of `value` along the axis, from 0 to 1. Values outside the axis are
    /// clamped to the nearer end, and NaN is placed at the start.
    pub(super) fn relative_position(&self, value: f64) -> f64 {
        let (low, high) = (self.ticks[0], self.ticks[self.ticks.len() - 1]);
        let [value, low, high] = [value.max(low).min(high), low, high].map(self.scale);
        (value - low) / (high - low)
    }
}

fn clamp_to_axis_range(value: f64) -> f64 {
    if value > 1.0 {
        value.min(AXIS_VALUE_MAX)
    } else {
        1.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::format_millis;

    #[test]
    fn linear_axis_has_round_ticks_and_ends_at_one() {
        let axis = Axis::linear(7_300.0, format_millis);
        assert_eq!(axis.ticks, [0.0, 2_000.0, 4_000.0, 6_000.0, 8_000.0]);
        let positions = [4_000.0, 1e9, -1.0].map(|value| axis.relative_position(value));
        assert_eq!(positions, [0.5, 1.0, 0.0]);
    }

    #[test]
    fn logarithmic_axis_has_equal_decades() {
        let axis = Axis::logarithmic(25.0, 150.0, format_millis);
        assert_eq!(axis.ticks, [10.0, 100.0, 1_000.0]);
        let positions = [0.0, 100.0, 1_000.0].map(|value| axis.relative_position(value));
        assert_eq!(positions, [0.0, 0.5, 1.0]);
    }

    #[test]
    fn odd_ranges_make_an_axis_with_few_ticks() {
        for high in [0.0, -5.0, f64::NAN, f64::INFINITY, 1e-300, 1e300] {
            for axis in [
                Axis::linear(high, format_millis),
                Axis::logarithmic(1.0, high, format_millis),
                Axis::logarithmic(high, 1.0, format_millis),
            ] {
                for value in [f64::NAN, 0.0, high, f64::MAX] {
                    let position = axis.relative_position(value);
                    assert!((0.0..=1.0).contains(&position), "{value} on {axis:?}");
                }
                assert!((2..20).contains(&axis.ticks.len()), "{axis:?}");
            }
        }
    }
}
