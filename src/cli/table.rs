//! Tables in command output, as aligned text or as JSON. Both forms are built from the same values.

use std::fmt::Write;

use serde_json::Value;
use stria_base::units::print_size;

/// Values in rows and columns. A column whose name ends in `bytes` holds sizes.
pub struct Table {
    /// Name of what the table shows.
    pub name: &'static str,
    /// Names of the columns.
    pub columns: &'static [&'static str],
    rows: Vec<Vec<Value>>,
}

impl Table {
    /// A table without rows.
    #[must_use]
    pub fn new(name: &'static str, columns: &'static [&'static str]) -> Self {
        Self { name, columns, rows: Vec::new() }
    }

    /// Adds a row.
    ///
    /// # Panics
    /// When it has not one value for each column.
    pub fn push(&mut self, row: Vec<Value>) {
        assert_eq!(row.len(), self.columns.len(), "a value per column of {}", self.name);
        self.rows.push(row);
    }

    /// Removes the last `count` columns.
    pub fn drop_last_columns(&mut self, count: usize) {
        self.columns = &self.columns[..self.columns.len() - count];
        self.rows.iter_mut().for_each(|row| row.truncate(self.columns.len()));
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether the table has no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns a JSON array with one object per row. Spaces in the names of columns become `_`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let object = |row: &Vec<Value>| {
            let fields =
                self.columns.iter().zip(row).map(|(name, value)| (name.replace(' ', "_"), value.clone()));
            Value::Object(fields.collect())
        };
        Value::Array(self.rows.iter().map(object).collect())
    }

    /// Returns the formatted cells of all rows.
    #[must_use]
    pub fn cells(&self) -> Vec<Vec<String>> {
        let text = |(column, value): (usize, &Value)| match value {
            Value::Number(bytes) if self.columns[column].ends_with("bytes") => {
                print_size(bytes.as_u64().unwrap_or(0))
            }
            Value::String(text) => text.clone(),
            Value::Null => "-".to_owned(),
            other => other.to_string(),
        };
        self.rows.iter().map(|row| row.iter().enumerate().map(text).collect()).collect()
    }

    /// Whether a column is aligned to the right. Its first value decides.
    #[must_use]
    pub fn is_number(&self, column: usize) -> bool {
        self.rows.iter().map(|row| &row[column]).find(|value| !value.is_null()).is_some_and(Value::is_number)
    }

    /// The width of each column, in characters, when its texts are `cells`.
    #[must_use]
    pub fn widths(&self, cells: &[Vec<String>]) -> Vec<usize> {
        let width = |(column, name): (usize, &&str)| {
            let widest = cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
            widest.max(name.len())
        };
        self.columns.iter().enumerate().map(width).collect()
    }

    /// Formats the table as aligned text, with numbers right-aligned.
    #[must_use]
    pub fn to_text(&self) -> String {
        let cells = self.cells();
        let widths = self.widths(&cells);
        let mut out = format!("{}\n", self.name);
        let head: Vec<String> = self.columns.iter().map(|name| (*name).to_owned()).collect();
        for (nth, row) in std::iter::once(&head).chain(&cells).enumerate() {
            let mut line = String::from(" ");
            for (column, cell) in row.iter().enumerate() {
                let width = widths[column];
                let _ = if self.is_number(column) {
                    write!(line, " {cell:>width$} ")
                } else {
                    write!(line, " {cell:<width$} ")
                };
            }
            out.push_str(line.trim_end());
            out.push('\n');
            if nth == 0 && cells.is_empty() {
                out.push_str("  nothing\n");
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn columns_align_and_machines_get_numbers() {
        let mut table = Table::new("sizes", &["name", "bytes"]);
        table.push(vec![json!("a"), json!(2048)]);
        table.push(vec![json!("long name"), json!(7)]);
        assert_eq!(table.to_text(), "sizes\n  name       bytes\n  a          2 KiB\n  long name    7 B\n");
        assert_eq!(table.to_json(), json!([{"name": "a", "bytes": 2048}, {"name": "long name", "bytes": 7}]));
    }

    #[test]
    fn json_fields_have_no_spaces() {
        let mut table = Table::new("buckets", &["quota bytes"]);
        table.push(vec![json!(1)]);
        assert_eq!(table.to_json(), json!([{"quota_bytes": 1}]));
    }
}
