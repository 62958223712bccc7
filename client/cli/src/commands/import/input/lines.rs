//! Splits text into lines and numbers them as an editor does: LF, CRLF and CR each end one line.

use super::brackets::ArrayCutter;
use super::pipe::Pipe;
use crate::commands::import::options::{fatal, invalid};
use crate::failure::{Failure, Result};
use encoding_rs::{Encoding, UTF_8};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::time::{Duration, Instant};

/// Maximum length of a line or record: the largest value with every byte escaped, plus the other fields.
pub(crate) const LINE_BYTES_MAX: usize = 48 << 20;
/// Detection looks at this many lines, or at [`SAMPLE_BYTES`] if that is less.
const SAMPLE_LINES: usize = 10_000;
const SAMPLE_BYTES: usize = 4 << 20;
/// If the input is a pipe, detection looks only at the lines that arrive within this time after the first record.
const SAMPLE_TIME: Duration = Duration::from_millis(500);

/// One line of the input.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// Starts at 1. A long JSON array on the first line comes in pieces, which all have that number.
    pub(crate) number: u64,
    /// The text without its line ending.
    pub(crate) text: String,
    pub(crate) ending: &'static str,
    /// The encoding, if the line is not valid in it. `text` then has replacement characters.
    invalid_in: Option<&'static Encoding>,
}

impl Line {
    /// Whether the line has only whitespace, or the end-of-file mark of DOS.
    pub(crate) fn is_blank(&self) -> bool {
        self.text.chars().all(|c| c.is_whitespace() || c == '\x1a')
    }

    /// Fails if the line could not be decoded.
    pub(crate) fn check_encoding(&self) -> Result<()> {
        match self.invalid_in {
            None => Ok(()),
            // Any bytes are valid in latin1, so a wrong suggestion would store garbled names without an error.
            Some(encoding) if encoding == UTF_8 => Err(Failure::usage("the text is not UTF-8").hint(
                "name its encoding, such as --encoding latin1 for Western Europe, windows-1251, shift_jis or gbk",
            )),
            Some(encoding) => Err(invalid(format!("the text is not valid {}", encoding.name()))),
        }
    }
}

/// A stream of lines with lookahead.
pub(crate) struct Lines {
    reader: BufReader<Box<dyn Read>>,
    encoding: &'static Encoding,
    /// Lines that were read for the sample or put back.
    ahead: VecDeque<Line>,
    count: u64,
    cutter: ArrayCutter,
    /// The stream below `reader`, if its lines may be long in coming.
    pipe: Option<Pipe>,
    /// When the sample of a pipe ends.
    sample_deadline: Option<Instant>,
}

impl Lines {
    /// `text` is UTF-8 that was decoded from `encoding`.
    pub(super) fn new(text: Box<dyn Read>, encoding: &'static Encoding) -> Lines {
        Lines {
            reader: BufReader::with_capacity(64 << 10, text),
            encoding,
            ahead: VecDeque::new(),
            count: 0,
            cutter: ArrayCutter::default(),
            pipe: None,
            sample_deadline: None,
        }
    }

    /// Keeps [`Lines::sample`] from waiting for long. `pipe` is the stream that these lines are read from.
    pub(super) fn of_pipe(self, pipe: Pipe) -> Lines {
        let pipe = Some(pipe);
        Lines { pipe, ..self }
    }

    /// True for the lines of a pipe.
    pub(crate) fn is_live(&self) -> bool {
        self.pipe.is_some()
    }

    /// The next line. An error is fatal.
    pub(crate) fn next(&mut self) -> Result<Option<Line>> {
        match self.ahead.pop_front() {
            Some(line) => Ok(Some(line)),
            None => self.read(),
        }
    }

    /// Discards the lines up to and including line `number`.
    pub(crate) fn skip_through(&mut self, number: u64) -> Result<()> {
        while let Some(line) = self.next()? {
            if line.number > number {
                self.ahead.push_front(line);
                break;
            }
        }
        Ok(())
    }

    /// Puts lines back, to be read again.
    pub(crate) fn unread(&mut self, lines: Vec<Line>) {
        for line in lines.into_iter().rev() {
            self.ahead.push_front(line);
        }
    }

    /// The next lines, without consuming them.
    pub(crate) fn sample(&mut self) -> Result<&[Line]> {
        let mut bytes: usize = self.ahead.iter().map(|line| line.text.len()).sum();
        while self.ahead.len() < SAMPLE_LINES
            && bytes < SAMPLE_BYTES
            && self.may_sample_more()
            && let Some(line) = self.read()?
        {
            bytes += line.text.len();
            self.ahead.push_back(line);
        }
        Ok(self.ahead.make_contiguous())
    }

    fn may_sample_more(&mut self) -> bool {
        // Without a record, the sample would say nothing. A first line is a record only in JSON or line protocol.
        if let Some(Line { text, .. }) = self.ahead.back()
            && (self.ahead.len() > 1 || text.contains(['{', '=']))
            && text.contains(|c: char| c.is_ascii_digit())
            && !text.starts_with('#')
        {
            self.sample_deadline.get_or_insert_with(|| Instant::now() + SAMPLE_TIME);
        }
        let (Some(pipe), Some(deadline)) = (&self.pipe, self.sample_deadline) else {
            return true;
        };
        self.reader.buffer().contains(&b'\n') || pipe.is_ready_by(deadline)
    }

    /// A stream of the sample alone.
    pub(crate) fn replay_sample(&mut self) -> Result<Lines> {
        let mut copy = Lines::new(Box::new(io::empty()), self.encoding);
        copy.ahead = self.sample()?.iter().cloned().collect();
        Ok(copy)
    }

    fn read(&mut self) -> Result<Option<Line>> {
        let mut bytes = Vec::new();
        let ending = self.read_into(&mut bytes).map_err(|error| {
            error
                .context(&format!("cannot read line {}", self.count + 1))
                .hint("replace the file with an intact copy, and rerun with --resume")
        })?;
        if bytes.is_empty() && ending == Some("") {
            return Ok(None);
        }
        let number = self.count + 1;
        self.count += u64::from(ending.is_some());
        let (text, is_valid) = match String::from_utf8(bytes) {
            Ok(text) => {
                let is_valid = self.encoding == UTF_8 || !text.contains(char::REPLACEMENT_CHARACTER);
                (text, is_valid)
            }
            Err(error) => (String::from_utf8_lossy(error.as_bytes()).into_owned(), false),
        };
        Ok(Some(Line {
            number,
            text,
            ending: ending.unwrap_or_default(),
            invalid_in: (!is_valid).then_some(self.encoding),
        }))
    }

    /// Appends one line to `bytes` and returns its ending, which is empty at the end of the input. Returns `None` after
    /// a piece of a line.
    fn read_into(&mut self, bytes: &mut Vec<u8>) -> Result<Option<&'static str>> {
        loop {
            let buffer = self.reader.fill_buf()?;
            let end = memchr::memchr2(b'\n', b'\r', buffer);
            let length = end.unwrap_or(buffer.len());
            if self.count == 0
                && let Some(cut) = self.cutter.cut(&buffer[..length])
            {
                bytes.extend_from_slice(&buffer[..cut]);
                self.reader.consume(cut);
                return Ok(None);
            }
            bytes.extend_from_slice(&buffer[..length]);
            if bytes.len() > LINE_BYTES_MAX {
                let message = format!("it is longer than the limit of {} MiB", LINE_BYTES_MAX >> 20);
                return Err(fatal(message).hint("write each record on a line of its own"));
            }
            let terminator = end.map(|end| buffer[end]);
            self.reader.consume(length + usize::from(end.is_some()));
            match terminator {
                None if length == 0 => return Ok(Some("")),
                None => {}
                Some(b'\n') => return Ok(Some("\n")),
                Some(_) if self.reader.fill_buf()?.first() == Some(&b'\n') => {
                    self.reader.consume(1);
                    return Ok(Some("\r\n"));
                }
                Some(_) => return Ok(Some("\r")),
            }
        }
    }
}
