//! Small line charts.

use std::collections::VecDeque;
use std::fmt::Write as _;

/// The size of the plot area.
const WIDTH: f32 = 120.0;
const HEIGHT: f32 = 30.0;
/// Maximum points per chart. An hour has more samples than can be distinguished.
const POINTS_MAX: usize = 60;

/// Returns polyline points for a 120 by 34 view box, with the newest value on the right.
pub(crate) fn points(values: &VecDeque<f32>) -> String {
    let step = values.len().div_ceil(POINTS_MAX).max(1);
    // Bucket from the newest value, so that the chart does not flicker.
    let values: Vec<f32> = values.iter().rev().copied().collect();
    let means: Vec<f32> =
        values.chunks(step).map(|part| part.iter().sum::<f32>() / part.len() as f32).collect();
    let max = means.iter().copied().fold(f32::MIN_POSITIVE, f32::max);
    let mut text = String::new();
    for (index, value) in means.iter().enumerate().rev() {
        let x = WIDTH - index as f32 * WIDTH / (POINTS_MAX - 1) as f32;
        // Writing to a string cannot fail.
        let _ = write!(text, "{x:.1},{:.1} ", 32.0 - HEIGHT * (value / max).clamp(0.0, 1.0));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_value_is_at_the_right_and_the_largest_at_the_top() {
        assert_eq!(points(&[0.0, 4.0, 2.0].into()), "115.9,32.0 118.0,2.0 120.0,17.0 ");
        assert_eq!(points(&VecDeque::from([0.0])), "120.0,32.0 ");
        assert_eq!(points(&vec![1.0; 360].into()).split(' ').count(), POINTS_MAX + 1);
    }
}
