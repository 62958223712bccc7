//! Follows the nesting of JSON text without parsing it.

/// The state after some bytes.
#[derive(Default)]
pub(crate) struct Brackets {
    /// How many more brackets have been opened than closed.
    pub(crate) depth: i64,
    is_in_string: bool,
    is_escaped: bool,
}

impl Brackets {
    pub(crate) fn push(&mut self, byte: u8) {
        match byte {
            b'"' if !self.is_escaped => self.is_in_string = !self.is_in_string,
            b'{' | b'[' if !self.is_in_string => self.depth += 1,
            b'}' | b']' if !self.is_in_string => self.depth -= 1,
            _ => {}
        }
        self.is_escaped = byte == b'\\' && !self.is_escaped;
    }
}

/// Cuts a first line that is a JSON array between its elements. Libraries write an array of any size on one line.
#[derive(Default)]
pub(super) struct ArrayCutter {
    /// `None` while the line is blank.
    is_array: Option<bool>,
    brackets: Brackets,
    piece_bytes: usize,
}

impl ArrayCutter {
    const PIECE_BYTES_MIN: usize = 256 << 10;

    /// Takes the line's next bytes, up to a cut. Returns their number if there is a cut.
    pub(super) fn cut(&mut self, bytes: &[u8]) -> Option<usize> {
        if self.is_array.is_none() {
            self.is_array = bytes.trim_ascii_start().first().map(|first| *first == b'[');
        }
        if self.is_array != Some(true) {
            return None;
        }
        for (at, byte) in bytes.iter().enumerate() {
            self.brackets.push(*byte);
            self.piece_bytes += 1;
            let is_between_elements = *byte == b',' && self.brackets.depth == 1 && !self.brackets.is_in_string;
            if is_between_elements && self.piece_bytes >= Self::PIECE_BYTES_MIN {
                self.piece_bytes = 0;
                return Some(at + 1);
            }
        }
        None
    }
}
