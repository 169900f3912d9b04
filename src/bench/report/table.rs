//! A table that renders as aligned text, Markdown or HTML.

/// Rows of text under a header. Label columns come first and align left; the others align right.
pub(super) struct Table {
    label_columns: usize,
    /// The header, followed by the rows.
    rows: Vec<Vec<String>>,
}

/// Escapes text for the content of an HTML element.
pub(super) fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

impl Table {
    pub fn new<T: ToString>(label_columns: usize, header: impl IntoIterator<Item = T>) -> Self {
        Self { label_columns, rows: vec![header.into_iter().map(|name| name.to_string()).collect()] }
    }

    /// Adds a row with one cell for each column.
    pub fn push(&mut self, row: impl IntoIterator<Item = String>) {
        self.rows.push(row.into_iter().collect());
    }

    pub fn has_rows(&self) -> bool {
        self.rows.len() > 1
    }

    pub fn text(&self) -> String {
        let width =
            |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let pad = |(column, cell): (usize, &String)| match column < self.label_columns {
            true => format!("{cell:<0$}", width(column)),
            false => format!("{cell:>0$}", width(column)),
        };
        let line = |row: &Vec<String>| row.iter().enumerate().map(pad).collect::<Vec<_>>().join("  ");
        self.rows.iter().map(|row| format!("{}\n", line(row).trim_end())).collect()
    }

    pub fn markdown(&self) -> String {
        let line = |row: &Vec<String>| {
            row.iter().map(|cell| format!("| {} ", cell.replace('|', "\\|"))).collect::<String>() + "|\n"
        };
        let alignment = |column| if column < self.label_columns { "|---" } else { "|--:" };
        let rule = (0..self.rows[0].len()).map(alignment).collect::<String>() + "|\n";
        [line(&self.rows[0]), rule].into_iter().chain(self.rows[1..].iter().map(line)).collect()
    }

    pub fn html(&self) -> String {
        let mut html = "<table>\n".to_owned();
        for (index, row) in self.rows.iter().enumerate() {
            let tag = if index == 0 { "th" } else { "td" };
            html += "<tr>";
            for (column, cell) in row.iter().enumerate() {
                let class = if column < self.label_columns { "" } else { " class=\"number\"" };
                html += &format!("<{tag}{class}>{}</{tag}>", escape_html(cell));
            }
            html += "</tr>\n";
        }
        html + "</table>\n"
    }
}
