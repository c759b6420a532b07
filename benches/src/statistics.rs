//! Quantiles, and the ratio of two series that were measured alternately.

use std::fmt;

/// The 97.5th percentile of Student's t distribution, for 1 to 20 degrees of freedom. A series with more
/// degrees of freedom uses the last value. The confidence interval of such a series is then at most 7 % too
/// wide.
const STUDENT_T: [f64; 20] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160,
    2.145, 2.131, 2.120, 2.110, 2.101, 2.093, 2.086,
];

/// Interpolates between the two nearest values. Returns NaN for an empty series.
pub(crate) fn percentile(values: &[f64], percent: f64) -> f64 {
    let Some(last) = values.len().checked_sub(1) else { return f64::NAN };
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let position = last as f64 * percent / 100.0;
    #[expect(clippy::cast_possible_truncation, reason = "the position is at most `last`")]
    let [below, above] = [position.floor(), position.ceil()].map(|at| sorted[at as usize]);
    below + (above - below) * position.fract()
}

pub(crate) fn median(values: &[f64]) -> f64 {
    percentile(values, 50.0)
}

/// Returns the 95 % confidence interval of the geometric mean. A single value has none.
pub(crate) fn interval(values: &[f64]) -> Option<(f64, f64)> {
    Ratio::paired(values, &vec![1.0; values.len()]).interval
}

#[derive(Copy, Clone, Debug)]
pub(crate) struct Ratio {
    /// The geometric mean of the ratios of all pairs.
    pub(crate) mean: f64,
    /// The 95 % confidence interval of the mean. A single pair has none.
    pub(crate) interval: Option<(f64, f64)>,
}

impl Ratio {
    /// Divides each numerator by its denominator, and returns the geometric mean of these ratios. A temporary
    /// slowdown of the machine then affects both values of a pair and cancels out.
    pub(crate) fn paired(numerators: &[f64], denominators: &[f64]) -> Ratio {
        let logs: Vec<_> = numerators.iter().zip(denominators).map(|(a, b)| (a / b).ln()).collect();
        let pairs = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / pairs;
        let interval = logs.len().checked_sub(2).map(|row| {
            let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (pairs - 1.0);
            let margin = STUDENT_T[row.min(STUDENT_T.len() - 1)] * (variance / pairs).sqrt();
            ((mean - margin).exp(), (mean + margin).exp())
        });
        Ratio { mean: mean.exp(), interval }
    }

    pub(crate) fn verdict(self) -> Option<&'static str> {
        self.interval.map(|interval| match interval {
            (low, _) if low > 1.0 => "ahead",
            (_, high) if high < 1.0 => "behind",
            _ => "level",
        })
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2}", self.mean)?;
        match self.interval {
            Some((low, high)) if low < high => write!(f, " ({low:.2} to {high:.2})"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_sorts_and_interpolates() {
        assert_eq!(median(&[9.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[9.0, 1.0, 2.0, 4.0]), 3.0);
        let percentiles = [0.0, 99.9, 100.0].map(|at| percentile(&[1000.0, 0.0], at).round());
        assert_eq!(percentiles, [0.0, 999.0, 1000.0]);
        assert!(median(&[]).is_nan());
    }

    #[test]
    fn ratio_has_student_interval_of_logarithms() {
        // The binary logarithms are 0, 1 and 2, so the bounds are 2^(1 ± 4.303 / √3).
        assert_eq!(Ratio::paired(&[1.0, 2.0, 4.0], &[1.0; 3]).to_string(), "2.00 (0.36 to 11.19)");
    }

    #[test]
    fn interval_surrounds_geometric_mean() {
        let (low, high) = interval(&[100.0, 200.0, 400.0]).unwrap();
        assert_eq!((low.round(), high.round()), (36.0, 1119.0));
        assert_eq!(interval(&[100.0]), None);
    }

    #[test]
    fn verdict_ignores_noise_that_both_series_share() {
        let fast = [12.0, 121.0, 59.0];
        let slow = [10.0, 100.0, 50.0];
        assert_eq!(Ratio::paired(&fast, &slow).verdict(), Some("ahead"));
        assert_eq!(Ratio::paired(&slow, &fast).verdict(), Some("behind"));
    }

    #[test]
    fn verdict_is_level_if_interval_contains_one() {
        assert_eq!(Ratio::paired(&[0.9, 2.0, 1.5], &[1.0; 3]).verdict(), Some("level"));
        assert_eq!(Ratio::paired(&[1.0; 50], &[1.0; 50]).verdict(), Some("level"));
    }

    #[test]
    fn single_pair_has_no_verdict() {
        let ratio = Ratio::paired(&[3.0], &[2.0]);
        assert_eq!((&*ratio.to_string(), ratio.verdict()), ("1.50", None));
    }
}
