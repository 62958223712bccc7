//! The columns and escapes of the text that `tidemark export` writes.

use crate::error::{MappingError, Result, invalid};

/// The columns of cell listings, which `export` writes and `import` reads too.
pub const CELL_COLUMNS: [&str; 5] = ["row", "family", "qualifier", "timestamp", "value"];

/// The columns of an exported salvage list. `import` reads them as [`CELL_COLUMNS`] and ignores the last two.
pub const SALVAGE_COLUMNS: [&str; 7] = [
    "row",
    "family",
    "qualifier",
    "timestamp",
    "value",
    "origin",
    "committed",
];

/// Whether these are the columns of an export, with one record per cell or wide.
pub fn is_export(names: &[String]) -> bool {
    match names {
        _ if is_long(names) => true,
        [row, time, rest @ ..] if row == "row" && time == "timestamp" => rest.iter().all(|name| name.contains(':')),
        _ => false,
    }
}

/// Whether these are the columns of an export with one record per cell. People reorder them, and add their own.
pub fn is_long(names: &[String]) -> bool {
    CELL_COLUMNS
        .iter()
        .all(|column| names.iter().any(|name| name == column))
        && check_not_review_list(names).is_ok()
}

/// Refuses the columns of an exported review list with late writes or quarantined rows, which would be stored as
/// readings named `cause`, `visible` and so on.
pub fn check_not_review_list(names: &[String]) -> Result<()> {
    let has = |columns: &[&str]| columns.iter().all(|column| names.iter().any(|name| name == column));
    if has(&["origin", "committed"]) && (has(&["operation", "visible", "scope"]) || has(&["sample_rows", "cause"])) {
        return Err(invalid(
            "this is a review list, of which only the salvaged cells can be imported; export those alone",
        ));
    }
    Ok(())
}

/// The family and qualifier of a wide export's column.
pub fn exported_column(name: &str, is_escaped: bool) -> Result<(&str, Vec<u8>)> {
    let (family, qualifier) = name.split_once(':').unwrap_or(("", name));
    Ok((family, exported_name(qualifier, is_escaped)?))
}

/// The qualifier of an exported cell.
pub fn exported_name(qualifier: &str, is_escaped: bool) -> Result<Vec<u8>> {
    if is_escaped {
        unescape_field(qualifier)
    } else {
        Ok(qualifier.as_bytes().to_vec())
    }
}

/// Whether an import could take this text for a number or a bool. It then begins with an ASCII character.
pub fn spells_value(text: &str) -> bool {
    text.parse::<f64>().is_ok()
        || ["t", "f", "true", "false"]
            .iter()
            .any(|word| word.eq_ignore_ascii_case(text))
}

/// Unescapes a field of an export.
pub fn unescape_field(text: &str) -> Result<Vec<u8>> {
    unescape(text).map_err(|error| error.hint("use --literal if the file does not use escapes"))
}

/// Parses [escaped text](tidemark_base::escape). A malformed escape sequence is a usage error.
pub fn unescape(text: &str) -> Result<Vec<u8>> {
    tidemark_base::escape::unescape(text)
        .map_err(|error| MappingError::usage(error.message()).hint(error.next_action()))
}
