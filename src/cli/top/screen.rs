//! The interactive view of `stria top`. It restores the terminal however the command ends.

use std::{io, time::Instant};

use ratatui::{
    DefaultTerminal, Frame,
    crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers},
    layout::{Alignment, Constraint, Layout, Rect},
    style::Stylize,
    text::Text,
    widgets::{Block, Row, Table as Widget},
};
use stria_api::top::Sample;

use super::{INTERVAL, view};
use crate::table::Table;

/// Shows samples that `ask` gets from the server, one after the other.
pub fn run(ask: &dyn Fn() -> Result<Sample, String>) -> Result<(), String> {
    let first = ask()?;
    let mut terminal =
        ratatui::try_init().map_err(|error| format!("cannot use the terminal: {error}\nhint: use --once"))?;
    let ended = show(&mut terminal, first, ask);
    ratatui::restore();
    ended
}

fn show(
    terminal: &mut DefaultTerminal,
    mut before: Sample,
    ask: &dyn Fn() -> Result<Sample, String>,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("terminal error: {error}");
    let mut tables: Vec<Table> = Vec::new();
    loop {
        terminal.draw(|frame| draw(frame, &tables)).map_err(failed)?;
        if is_over(Instant::now()).map_err(failed)? {
            return Ok(());
        }
        let after = ask()?;
        tables = view(&before, &after);
        before = after;
    }
}

/// Waits until the next sample is due; true when a key was pressed that ends the view.
fn is_over(since: Instant) -> io::Result<bool> {
    while event::poll(INTERVAL.saturating_sub(since.elapsed()))? {
        if let Event::Key(key) = event::read()?
            && key.kind == KeyEventKind::Press
        {
            let is_break = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
            if is_break || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn draw(frame: &mut Frame<'_>, tables: &[Table]) {
    let [operations, phases, cores, volumes, keys, pgs, tenants] = tables else {
        frame.render_widget(Text::from("waiting for the first sample..."), frame.area());
        return;
    };
    // Each table needs a line for its title and one for the names of its columns.
    let lines = |table: &Table| table.cells().len() as u16 + 2;
    let heights = [operations, phases, cores, volumes].map(lines).into_iter();
    let heights = heights.chain([lines(keys).max(lines(pgs)).max(lines(tenants))]);
    let [body, help] = Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(frame.area());
    let rows = Layout::vertical(fit(heights.collect(), body.height)).split(body);
    for (table, area) in [operations, phases, cores, volumes].into_iter().zip(rows.iter()) {
        draw_table(frame, table, *area);
    }
    let columns = Layout::horizontal([Constraint::Length(18), Constraint::Length(26), Constraint::Fill(1)]);
    for (table, area) in [pgs, tenants, keys].into_iter().zip(columns.split(rows[4]).iter()) {
        draw_table(frame, table, *area);
    }
    frame.render_widget(Text::from("q ends").dim(), help);
}

/// Shortens the tallest of the tables until all of them fit into `lines`.
fn fit(mut heights: Vec<u16>, lines: u16) -> Vec<u16> {
    for _ in lines..heights.iter().sum() {
        heights.iter_mut().max().into_iter().for_each(|tallest| *tallest -= 1);
    }
    heights
}

fn draw_table(frame: &mut Frame<'_>, table: &Table, area: Rect) {
    let cells = table.cells();
    let widths = table.widths(&cells).into_iter().map(|width| Constraint::Length(width as u16));
    let row = |texts: Vec<String>| {
        Row::new(texts.into_iter().enumerate().map(|(column, text)| {
            let side = if table.is_number(column) { Alignment::Right } else { Alignment::Left };
            Text::from(text).alignment(side)
        }))
    };
    let head = row(table.columns.iter().map(|name| (*name).to_owned()).collect());
    let widget = Widget::new(cells.into_iter().map(row), widths)
        .column_spacing(2)
        .header(head.dim())
        .block(Block::new().title(table.name.bold()));
    frame.render_widget(widget, area);
}

#[cfg(test)]
mod tests {
    use ratatui::{Terminal, backend::TestBackend};
    use serde_json::json;

    use super::*;

    #[test]
    fn all_tables_have_their_place() {
        let names = ["operations", "phases", "cores", "volumes", "hottest keys", "hottest pgs", "tenants"];
        let tables = names.map(|name| {
            let mut table = Table::new(name, &["name", "per_s"]);
            table.push(vec![json!(name.to_uppercase()), json!(7)]);
            table
        });
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).expect("a terminal");
        terminal.draw(|frame| draw(frame, &tables)).expect("drawn");
        let text = terminal.backend().to_string();
        for name in names {
            assert!(text.contains(name) && text.contains(&name.to_uppercase()), "{name} in\n{text}");
        }
    }
}
