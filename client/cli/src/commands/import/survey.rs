//! Opens every input before anything is written, so that a question does not surface an hour into the import.
//!
//! Two questions need more than the first records: whether each name in the flags matches something, and whether each
//! row passes twice through an hour that repeats. A file is read for as long as one of them is open.

use super::input::Input;
use super::source::Source;
use super::{Import, OnError};
use crate::failure::{Failure, Result};
use indicatif::ProgressBar;
use tidemark_mapping::record::Record;
use tidemark_mapping::time::Doubts;

/// What is known about one input.
pub(super) enum Surveyed {
    /// A stream cannot be read ahead, and stays open.
    Stream(Box<Source>),
    File(Doubts),
}

impl Surveyed {
    pub(super) fn open(self, input: &Input, import: &Import, bar: &ProgressBar) -> Result<Source> {
        match self {
            Surveyed::Stream(source) => Ok(*source),
            Surveyed::File(doubts) => {
                let mut source = Source::open(input, &import.read, bar)?;
                source.times().refuse(doubts);
                Ok(source)
            }
        }
    }
}

/// Surveys each input. A stream advances `bar` once it is read.
pub(super) fn run(import: &Import, inputs: &[Input], bar: &ProgressBar) -> Result<Vec<Surveyed>> {
    let mut surveyed = Vec::new();
    let mut unmatched = Unmatched::default();
    for input in inputs {
        let mut source = Source::open(input, &import.read, bar)?;
        if !input.is_repeatable() {
            surveyed.push(Surveyed::Stream(Box::new(source)));
            continue;
        }
        read_ahead(&mut source, &unmatched, import.read.mapping.timezone.is_some());
        unmatched.add(&source);
        let doubts = source.times().take_doubts();
        if import.on_error == OnError::Stop {
            doubts.check().map_err(|error| error.context(source.name()))?;
        }
        surveyed.push(Surveyed::File(doubts));
    }
    if inputs.iter().all(Input::is_repeatable) {
        unmatched.check()?;
    }
    Ok(surveyed)
}

/// Errors are left for the import to report when it reaches them.
fn read_ahead(source: &mut Source, unmatched: &Unmatched, has_zone: bool) {
    let mut record = Record::default();
    while unmatched.may_match_in(source) || (has_zone && !source.has_records()) || source.times().follows_order() {
        match source.next(&mut record) {
            Ok(true) => {}
            Err(error) if error.is_rejection() => {}
            Ok(false) | Err(_) => return,
        }
    }
}

/// The names in flags that no input has matched so far. A misspelled one loses readings, or stores unwanted ones.
#[derive(Default)]
pub(super) struct Unmatched {
    /// `None` before the first input.
    names: Option<Vec<String>>,
    /// Inputs without columns say nothing about the names.
    has_columns: bool,
}

impl Unmatched {
    pub(super) fn add(&mut self, source: &Source) {
        let own = source.unmatched();
        match &mut self.names {
            Some(names) => names.retain(|name| own.contains(name)),
            None => self.names = Some(own),
        }
        self.has_columns |= source.has_header() || source.has_records();
    }

    fn may_match_in(&self, source: &Source) -> bool {
        let is_open = |name: &String| self.names.as_ref().is_none_or(|names| names.contains(name));
        !source.has_header() && source.unmatched().iter().any(is_open)
    }

    pub(super) fn check(&self) -> Result<()> {
        match &self.names {
            Some(names) if self.has_columns && !names.is_empty() => {
                Err(Failure::usage(format!("no column matches {}", names.join(", ")))
                    .hint("correct or omit that name; --dry-run without it shows the columns"))
            }
            _ => Ok(()),
        }
    }
}
