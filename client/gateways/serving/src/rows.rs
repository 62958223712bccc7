//! The flags with which several readers of changes share a table.

use clap::Args;
use std::fmt::Write;
use tidemark_base::escape::unescape;
use tidemark_client::RowRange;

/// Two keys in hexadecimal must fit into the name of a directory.
const KEY_BYTES_MAX: usize = 48;

#[derive(Clone, Debug)]
struct Key(Vec<u8>);

/// A range of rows. Without any flag, it is the whole table.
#[derive(Args, Clone, Debug, Default)]
pub struct Rows {
    /// Only the rows whose key starts with this prefix
    #[arg(long, value_parser = key, conflicts_with_all = ["start", "end"])]
    prefix: Option<Key>,
    /// Only the rows from this key on
    #[arg(long, value_name = "KEY", value_parser = key)]
    start: Option<Key>,
    /// Only the rows before this key
    #[arg(long, value_name = "KEY", value_parser = key)]
    end: Option<Key>,
}

impl Rows {
    /// The selected rows.
    pub fn range(&self) -> RowRange {
        if let Some(Key(prefix)) = &self.prefix {
            return RowRange::prefix(prefix);
        }
        RowRange {
            start: self.start.clone().map(|Key(key)| key.into()).unwrap_or_default(),
            end: self.end.clone().map(|Key(key)| key.into()),
        }
    }

    /// A name under which a reader stores the token of these rows, such as `rows-6130-6135` for the keys `a0` to `a5`.
    /// The whole table has no name.
    pub fn name(&self) -> Option<String> {
        let range = self.range();
        if range == RowRange::all() {
            return None;
        }
        let mut name = "rows".to_owned();
        for key in [range.start, range.end.unwrap_or_default()] {
            name.push('-');
            for byte in key {
                write!(name, "{byte:02x}").expect("a string grows");
            }
        }
        Some(name)
    }
}

fn key(text: &str) -> Result<Key, String> {
    let key = unescape(text).map_err(|error| error.message().to_owned())?;
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(format!("use a key of 1 to {KEY_BYTES_MAX} bytes"));
    }
    Ok(Key(key))
}
