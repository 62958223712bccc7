//! Fits a table into the width of the terminal, or into 120 columns.
//!
//! ```text
//! too wide ─▶ leave out the empty columns ─▶ few columns   wrap the long values
//!                                            few records   list each record's fields below each other
//!                                            otherwise     leave out the last columns, and say so
//! ```

use comfy_table::{ContentArrangement, Table};

const WIDTH: u16 = 120;
/// Up to this many columns leave enough room to wrap their values.
const WRAPPED_COLUMNS_MAX: usize = 6;
const LISTED_RECORDS_MAX: usize = 5;
/// The spaces around a value.
const PADDING: usize = 2;

/// The terminal's width, if that is more than 120 columns.
pub(super) fn width() -> u16 {
    Table::new().width().map_or(WIDTH, |width| width.max(WIDTH))
}

fn bare(width: u16) -> Table {
    let mut table = Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(width);
    table
}

/// A line for each name and value.
pub(super) fn pairs(pairs: impl Iterator<Item = [String; 2]>, width: u16) -> String {
    bare(width).add_rows(pairs).trim_fmt()
}

/// The table, and the columns with values that it lacks.
pub(super) fn fitted(columns: &[String], records: Vec<Vec<String>>, width: u16) -> (String, Vec<&str>) {
    let values = |at: usize| records.iter().filter_map(move |record| record.get(at));
    let widths: Vec<usize> = (0..columns.len())
        .map(|at| {
            PADDING
                + values(at)
                    .chain([&columns[at]])
                    .map(|text| text.chars().count())
                    .max()
                    .unwrap_or(0)
        })
        .collect();
    let fits = |shown: &[usize]| shown.iter().map(|at| widths[*at]).sum::<usize>() <= usize::from(width);
    let (mut shown, mut omitted): (Vec<usize>, _) = ((0..columns.len()).collect(), Vec::new());
    if !fits(&shown) && !records.is_empty() {
        shown.retain(|at| values(*at).any(|text| !text.is_empty()));
    }
    if !fits(&shown) && shown.len() > WRAPPED_COLUMNS_MAX && (1..=LISTED_RECORDS_MAX).contains(&records.len()) {
        let list = |record: &Vec<String>| {
            pairs(
                shown.iter().map(|at| [columns[*at].clone(), record[*at].clone()]),
                width,
            )
        };
        return (records.iter().map(list).collect::<Vec<_>>().join("\n\n"), omitted);
    }
    while !fits(&shown) && shown.len() > WRAPPED_COLUMNS_MAX {
        omitted.splice(
            ..0,
            shown.pop().filter(|_| !records.is_empty()).map(|at| &columns[at][..]),
        );
    }
    let mut table = bare(width);
    table.set_header(shown.iter().map(|at| &columns[*at]));
    table.add_rows(
        records
            .iter()
            .map(|record| shown.iter().filter_map(|at| record.get(*at))),
    );
    (table.trim_fmt(), omitted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_fits_and_loses_no_column_silently() {
        for (count, records, length) in [(3, 2, 400), (25, 0, 0), (25, 1, 200), (25, 40, 9), (7, 40, 300)] {
            let columns: Vec<String> = (0..count).map(|at| format!("c{at:02}_name")).collect();
            let (table, omitted) = fitted(&columns, vec![vec!["x".repeat(length); count]; records], WIDTH);
            assert!(table.lines().all(|line| line.len() <= 120), "{table}");
            let is_accounted_for = |name: &String| table.contains(name) != omitted.contains(&&name[..]);
            assert!(records == 0 || columns.iter().all(is_accounted_for), "{table}");
        }
    }
}
