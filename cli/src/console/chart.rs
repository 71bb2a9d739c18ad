//! Renders time series as SVG charts.

use maud::{Markup, html};

use super::history::Series;
use crate::base::time::in_local_zone;

/// Width of a chart in SVG user units. The stylesheet stretches the chart to fit the page.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;

/// Renders a metric's current value and a chart of its history. `format` formats a value, which is `None` if it was not
/// measured.
pub fn chart(name: &str, help: &str, series: &Series, format: fn(Option<f64>) -> String) -> Markup {
    let times = series.points().map(|(at_ms, _)| at_ms);
    let first_ms = times.clone().min().unwrap_or_default();
    let last_ms = times.max().unwrap_or_default();
    let peak = series.points().filter_map(|(_, value)| value).reduce(f64::max);
    let top = round_up_axis_maximum(peak.unwrap_or_default());

    let place = |(at_ms, value): (u64, Option<f64>)| {
        let x = WIDTH * (at_ms - first_ms) as f64 / (last_ms - first_ms).max(1) as f64;
        Some((x, HEIGHT * (1.0 - value? / top)))
    };
    let places: Vec<_> = series.points().map(place).collect();
    // The line is interrupted where the figure was not measured.
    let runs = places.split(Option::is_none).filter(|run| !run.is_empty());
    let runs = runs.map(|run| run.iter().flatten().copied().collect::<Vec<_>>());

    html! {
        div.figure.chart {
            p.name { (name) }
            p.value { (format(series.latest())) }
            p.help { (help) }
            p.axis { span { (format(Some(top))) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                aria-label={ (name) " since the console started; the peak was " (format(peak)) }
            {
                path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) "M0 " (HEIGHT) "H" (WIDTH) } {}
                @for run in runs {
                    @let line = run.iter().map(|(x, y)| format!("{x:.1} {y:.1}")).collect::<Vec<_>>().join(" ");
                    path.area d={ "M" (line) "V" (HEIGHT) "H" (format!("{:.1}", run[0].0)) "z" } {}
                    path.line d={ "M" (line) } {}
                }
            }
            p.axis {
                @if last_ms > first_ms {
                    @let pattern = if last_ms - first_ms < 86_400_000 { "%H:%M:%S" } else { "%b %d, %H:%M" };
                    span { (in_local_zone(first_ms, pattern)) }
                    span { (in_local_zone(last_ms, pattern)) }
                } @else {
                    span { "Collecting figures" }
                }
            }
        }
    }
}

/// Rounds `value` up to the next number in the series 1, 2, 5, 10, 20, 50 and so on.
fn round_up_axis_maximum(value: f64) -> f64 {
    let magnitude = 10f64.powf(value.max(1.0).log10().floor());
    [1.0, 2.0, 5.0].map(|step| step * magnitude).into_iter().find(|top| *top >= value).unwrap_or(10.0 * magnitude)
}
