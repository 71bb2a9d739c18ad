//! Keeps the cluster's metrics since the console started, as time series in bounded memory.

/// Maximum number of points in a chart's time series. When there are more, adjacent points are merged in pairs. At this
/// number, a point is already less than two pixels wide.
const POINTS_MAX: usize = 360;

/// A time series of one metric.
#[derive(Clone, Default)]
pub struct Series {
    points: Vec<Point>,
    /// Number of times that the series was halved by merging adjacent points. Each point averages up to `2^merges`
    /// samples.
    merges: u32,
    latest: Option<f64>,
}

/// A point of a time series, which holds the mean of some consecutive samples.
#[derive(Clone, Copy)]
struct Point {
    at_ms: u64,
    samples: u32,
    /// Number of this point's samples in which the metric could be measured. The mean is `sum` divided by this number.
    measured_samples: u32,
    sum: f64,
}

impl Point {
    fn merge(self, later: Self) -> Self {
        Self {
            at_ms: later.at_ms,
            samples: self.samples + later.samples,
            measured_samples: self.measured_samples + later.measured_samples,
            sum: self.sum + later.sum,
        }
    }
}

impl Series {
    /// Adds a sample. `value` is `None` if the metric could not be measured.
    pub fn push(&mut self, at_ms: u64, value: Option<f64>) {
        self.latest = value;
        let point =
            Point { at_ms, samples: 1, measured_samples: value.is_some().into(), sum: value.unwrap_or_default() };
        match self.points.last_mut() {
            Some(last) if last.samples < 1 << self.merges => *last = last.merge(point),
            _ => self.points.push(point),
        }
        if self.points.len() > POINTS_MAX {
            let pairs = self.points.chunks(2);
            self.points = pairs.filter_map(|pair| pair.iter().copied().reduce(Point::merge)).collect();
            self.merges += 1;
        }
    }

    /// The value of the last sample.
    pub fn latest(&self) -> Option<f64> {
        self.latest
    }

    /// Returns the time in Unix milliseconds and the mean value of each point, oldest first. The value is `None` if no
    /// sample of the point was measured.
    pub fn points(&self) -> impl Iterator<Item = (u64, Option<f64>)> + Clone {
        self.points.iter().map(|point| {
            (point.at_ms, (point.measured_samples > 0).then(|| point.sum / f64::from(point.measured_samples)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_history_stays_small_and_keeps_its_shape_and_gaps() {
        let mut series = Series::default();
        for at_ms in 0..90_000 {
            series.push(at_ms, [Some(5.0), None, Some(7.0)][at_ms as usize / 30_000]);
        }

        let points: Vec<_> = series.points().collect();
        assert!((POINTS_MAX / 2..=POINTS_MAX).contains(&points.len()));
        assert_eq!(points[0].1, Some(5.0));
        assert_eq!(points[points.len() / 2].1, None);
        assert_eq!(points[points.len() - 1], (89_999, Some(7.0)));
    }
}
