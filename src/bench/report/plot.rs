//! Line and bar charts as SVG.

use plotters::{
    coord::Shift,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

const WIDTH: u32 = 900;
const LEGEND_HEIGHT: i32 = 32;
/// The colours of Okabe and Ito, which people with colour blindness can tell apart.
const COLORS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(230, 159, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(213, 94, 0),
];
const TEXT: RGBColor = RGBColor(40, 44, 52);
const MARKER: RGBColor = RGBColor(150, 154, 162);
const GRID: RGBColor = RGBColor(226, 229, 234);

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// A named line.
pub struct Line<'a> {
    /// The name in the legend.
    pub name: &'a str,
    /// The points, as x and y.
    pub points: Vec<(f64, f64)>,
}

/// An event, drawn as a vertical line.
pub struct Marker<'a> {
    /// A short label at the top of the line.
    pub label: &'a str,
    /// The position on the x axis.
    pub x: f64,
}

/// An axis that starts at zero.
pub struct Axis<'a> {
    /// The text beside the axis.
    pub title: &'a str,
    /// The end of the axis; `None` fits it to the data.
    pub end: Option<f64>,
    /// The largest number of tick labels.
    pub ticks: usize,
    /// Formats a tick label.
    pub format: &'a dyn Fn(&f64) -> String,
}

/// A labelled group with one bar for each series that has a value. A bar has a length and a label.
pub(super) struct BarGroup<'a> {
    pub name: &'a str,
    pub bars: Vec<Option<(f64, String)>>,
}

fn color(series: usize) -> RGBColor {
    COLORS[series % COLORS.len()]
}

fn font() -> TextStyle<'static> {
    ("sans-serif", 16).into_font().color(&TEXT)
}

fn label(canvas: &Canvas<'_>, text: &str, anchor: HPos, position: (i32, i32)) -> Drawn {
    canvas.draw_text(text, &font().pos(Pos::new(anchor, VPos::Center)), position)
}

fn svg(height: u32, draw: impl FnOnce(&Canvas<'_>) -> Drawn) -> String {
    let mut svg = String::new();
    let canvas = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
    let drawn = canvas.fill(&WHITE).and_then(|()| draw(&canvas)).and_then(|()| canvas.present());
    drawn.expect("drawing into memory succeeds");
    drop(canvas);
    svg
}

fn legend<'a>(canvas: &Canvas<'_>, names: impl Iterator<Item = &'a str>, (mut x, y): (i32, i32)) -> Drawn {
    for (series, name) in names.enumerate() {
        canvas.draw(&Rectangle::new([(x, y - 6), (x + 12, y + 6)], color(series).filled()))?;
        label(canvas, name, HPos::Left, (x + 18, y))?;
        x += 40 + 7 * name.chars().count() as i32;
    }
    Ok(())
}

/// Draws a line chart.
#[must_use]
pub fn lines(lines: &[Line<'_>], markers: &[Marker<'_>], x: &Axis<'_>, y: &Axis<'_>) -> String {
    let largest = |coordinate: fn(&(f64, f64)) -> f64| {
        let largest = lines.iter().flat_map(|line| &line.points).map(coordinate).fold(0.0, f64::max);
        if largest > 0.0 { largest } else { 1.0 }
    };
    let x_end = x.end.unwrap_or_else(|| largest(|point| point.0));
    let y_end = y.end.unwrap_or_else(|| 1.08 * largest(|point| point.1));
    svg(340, |canvas| {
        legend(canvas, lines.iter().map(|line| line.name), (90, LEGEND_HEIGHT / 2))?;
        let mut chart = ChartBuilder::on(canvas)
            .margin_top(LEGEND_HEIGHT)
            .margin_right(36)
            .x_label_area_size(48)
            .y_label_area_size(90)
            .build_cartesian_2d(0.0..x_end, 0.0..y_end)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .axis_style(TEXT)
            .label_style(font())
            .x_desc(x.title)
            .x_labels(x.ticks)
            .x_label_formatter(x.format)
            .y_desc(y.title)
            .y_labels(y.ticks)
            .y_label_formatter(y.format)
            .draw()?;
        for marker in markers {
            let ends = [(marker.x, 0.0), (marker.x, 0.94 * y_end)];
            chart.draw_series(LineSeries::new(ends, MARKER.stroke_width(1)))?;
            label(canvas, marker.label, HPos::Center, chart.backend_coord(&(marker.x, 0.97 * y_end)))?;
        }
        for (series, line) in lines.iter().enumerate() {
            chart.draw_series(LineSeries::new(line.points.iter().copied(), color(series).stroke_width(2)))?;
        }
        Ok(())
    })
}

/// Draws groups of horizontal bars. Each group is scaled to its own longest bar, because workloads
/// differ by orders of magnitude. A single series shares one scale.
pub(super) fn bars(title: &str, series: &[&str], groups: &[BarGroup<'_>]) -> String {
    const BAR: i32 = 17;
    const GAP: i32 = 12;
    const LEFT: i32 = 350;
    const LENGTH: f64 = 460.0;
    let longest =
        |group: &BarGroup<'_>| group.bars.iter().flatten().map(|bar| bar.0).fold(f64::MIN_POSITIVE, f64::max);
    let common_scale = (series.len() == 1).then(|| groups.iter().map(longest).fold(0.0, f64::max));
    let (top, group_height) = (2 * LEGEND_HEIGHT, series.len() as i32 * BAR + GAP);
    svg((top + groups.len() as i32 * group_height) as u32, |canvas| {
        let bold = ("sans-serif", 18, FontStyle::Bold).into_font().color(&TEXT);
        canvas.draw_text(title, &bold, (GAP, 10))?;
        legend(canvas, series.iter().copied(), (LEFT, top - LEGEND_HEIGHT / 2 - 2))?;
        for (group, y) in groups.iter().zip((top..).step_by(group_height as usize)) {
            label(canvas, group.name, HPos::Right, (LEFT - 12, y + (group_height - GAP) / 2))?;
            for (index, bar) in group.bars.iter().enumerate() {
                let Some((value, text)) = bar else { continue };
                let length = (value / common_scale.unwrap_or_else(|| longest(group)) * LENGTH).max(1.0);
                let (right, y) = (LEFT + length as i32, y + index as i32 * BAR);
                canvas.draw(&Rectangle::new([(LEFT, y + 1), (right, y + BAR - 1)], color(index).filled()))?;
                label(canvas, text, HPos::Left, (right + 6, y + BAR / 2))?;
            }
        }
        Ok(())
    })
}
