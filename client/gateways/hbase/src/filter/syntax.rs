//! Translates the regular part of `java.util.regex` into an expression tree.
//!
//! The parser of `regex-syntax` is not used, because it accepts much of Java's syntax with another meaning: `\<`,
//! `a*+`, `[[:alpha:]]`, `\d`, `.`, `$` and case folding. Whatever this file does not know is refused.

use crate::limits::FILTER_DEPTH_MAX;
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, ClassUnicode, ClassUnicodeRange, Hir, Look, Repetition};
use regex_syntax::utf8::{Utf8Range, Utf8Sequences};

/// The flags of `java.util.regex.Pattern`.
const CASE_INSENSITIVE: i32 = 2;
const MULTILINE: i32 = 8;
const LITERAL: i32 = 16;
const DOTALL: i32 = 32;

/// Character classes, as the first and last character of each range.
const DIGIT: &str = "09";
const SPACE: &str = "\t\r  ";
const WORD: &str = "09AZ__az";
const LINE_TERMINATORS: &str = "\n\n\r\r\u{85}\u{85}\u{2028}\u{2029}";

const MALFORMED: &str = "malformed syntax";
const INNER_END: &str = "`$` or `\\Z` anywhere but at the end";

/// The error names what is not supported.
type Result<T> = std::result::Result<T, &'static str>;

struct Parser {
    /// What is left of the source, last first: each character, and whether it is quoted with `\Q`.
    rest: Vec<(char, bool)>,
    flags: i32,
    depth: usize,
}

struct Piece {
    hir: Hir,
    /// Whether the piece contains `$`. Nothing may follow such a piece, because the translation of `$` consumes a final
    /// line terminator.
    is_final: bool,
}

enum Item {
    Char(char),
    Class(ClassUnicode),
}

/// An expression that matches somewhere in a text exactly if Java's `Matcher.find` succeeds.
pub(super) fn translate(pattern: &str, flags: i32) -> Result<Hir> {
    if flags & !(CASE_INSENSITIVE | MULTILINE | LITERAL | DOTALL) != 0 {
        return Err("flags other than CASE_INSENSITIVE, DOTALL and LITERAL");
    }
    let mut rest = Vec::new();
    let (mut chars, mut is_quoted) = (pattern.chars().peekable(), flags & LITERAL != 0);
    while let Some(c) = chars.next() {
        if c != '\\' || flags & LITERAL != 0 {
            rest.push((c, is_quoted));
        } else if chars.next_if_eq(if is_quoted { &'E' } else { &'Q' }).is_some() {
            is_quoted = !is_quoted;
        } else {
            rest.push((c, is_quoted));
            rest.extend(chars.next_if(|_| !is_quoted).map(|escaped| (escaped, false)));
        }
    }
    rest.reverse();
    let mut parser = Parser { rest, flags, depth: 0 };
    let piece = parser.alternatives()?;
    if parser.rest.is_empty() {
        Ok(piece.hir)
    } else {
        Err(MALFORMED)
    }
}

impl Parser {
    /// The next character, unless it is quoted.
    fn peek(&self) -> Option<char> {
        self.rest.last().filter(|(_, is_quoted)| !is_quoted).map(|(c, _)| *c)
    }

    fn eat(&mut self, wanted: char) -> bool {
        self.rest.pop_if(|next| *next == (wanted, false)).is_some()
    }

    fn expect(&mut self, wanted: char) -> Result<()> {
        if self.eat(wanted) { Ok(()) } else { Err(MALFORMED) }
    }

    fn take_while(&mut self, length_max: usize, accepts: impl Fn(char) -> bool) -> String {
        let next = || self.rest.pop_if(|(c, is_quoted)| !*is_quoted && accepts(*c));
        std::iter::from_fn(next).take(length_max).map(|(c, _)| c).collect()
    }

    fn number(&mut self, radix: u32, digits_min: usize, digits_max: usize) -> Result<u32> {
        let digits = self.take_while(digits_max, |c| c.is_digit(radix));
        let number = u32::from_str_radix(&digits, radix).ok();
        number.filter(|_| digits.len() >= digits_min).ok_or(MALFORMED)
    }

    fn alternatives(&mut self) -> Result<Piece> {
        let (mut alternatives, mut is_final) = (Vec::new(), false);
        loop {
            let (mut sequence, mut has_ended) = (Vec::new(), false);
            while !self.rest.is_empty() && !matches!(self.peek(), Some('|' | ')')) {
                if has_ended {
                    return Err(INNER_END);
                }
                let Some(atom) = self.atom()? else { continue };
                has_ended = atom.is_final;
                sequence.push(if has_ended { atom.hir } else { self.repeated(atom.hir)? });
            }
            alternatives.push(Hir::concat(sequence));
            is_final |= has_ended;
            if !self.eat('|') {
                let hir = Hir::alternation(alternatives);
                return Ok(Piece { hir, is_final });
            }
        }
    }

    fn repeated(&mut self, hir: Hir) -> Result<Hir> {
        let (min, max) = match self.take_while(1, |c| "*+?{".contains(c)).as_str() {
            "" => return Ok(hir),
            "*" => (0, None),
            "+" => (1, None),
            "?" => (0, Some(1)),
            _ => {
                let min = self.number(10, 1, 5)?;
                let max = match (self.eat(','), self.peek()) {
                    (false, _) => Some(min),
                    (true, Some('}')) => None,
                    (true, _) => Some(self.number(10, 1, 5)?),
                };
                self.expect('}')?;
                (min, max)
            }
        };
        if max.is_some_and(|max| max < min) {
            return Err(MALFORMED);
        }
        let (greedy, sub) = (!self.eat('?'), Box::new(hir));
        Ok(Hir::repetition(Repetition { min, max, greedy, sub }))
    }

    /// `None` if the atom only sets flags.
    fn atom(&mut self) -> Result<Option<Piece>> {
        let (c, is_quoted) = self.rest.pop().ok_or(MALFORMED)?;
        let hir = match c {
            _ if is_quoted => self.matching(Item::Char(c)),
            '(' => return self.group(),
            '*' | '+' | '?' | '{' => return Err("a possessive, repeated or dangling quantifier"),
            '^' | '$' if self.flags & MULTILINE != 0 => return Err("`^` and `$` with the flag MULTILINE"),
            '^' => Hir::look(Look::Start),
            '$' => return Ok(Some(end_of_input())),
            '.' if self.flags & DOTALL != 0 => any_of(negated(ClassUnicode::empty())),
            '.' => any_of(negated(class_of(LINE_TERMINATORS))),
            '[' => any_of(self.class()?),
            '\\' if self.eat('Z') => return Ok(Some(end_of_input())),
            '\\' if self.eat('A') => Hir::look(Look::Start),
            '\\' if self.eat('z') => Hir::look(Look::End),
            '\\' if self.eat('b') => Hir::look(Look::WordAscii),
            '\\' if self.eat('B') => Hir::look(Look::WordAsciiNegate),
            '\\' => {
                let item = self.escape()?;
                self.matching(item)
            }
            _ => self.matching(Item::Char(c)),
        };
        Ok(Some(Piece { hir, is_final: false }))
    }

    fn group(&mut self) -> Result<Option<Piece>> {
        const UNKNOWN: &str = "lookaround, atomic groups and inline flags other than `i` and `s`";
        let outer_flags = self.flags;
        if self.eat('?') {
            if self.eat('<') {
                let name = self.take_while(usize::MAX, |c| c.is_ascii_alphanumeric());
                if name.is_empty() || !self.eat('>') {
                    return Err(UNKNOWN);
                }
            } else {
                self.flags |= self.inline_flags();
                if self.eat('-') {
                    self.flags &= !self.inline_flags();
                }
                // Such flags apply until the enclosing group ends.
                if self.eat(')') {
                    return Ok(None);
                }
                self.expect(':').map_err(|_| UNKNOWN)?;
            }
        }
        self.depth += 1;
        if self.depth > FILTER_DEPTH_MAX {
            return Err("so deeply nested groups");
        }
        let piece = self.alternatives()?;
        self.expect(')')?;
        (self.flags, self.depth) = (outer_flags, self.depth - 1);
        Ok(Some(piece))
    }

    fn inline_flags(&mut self) -> i32 {
        let letters = self.take_while(usize::MAX, |c| c == 'i' || c == 's');
        let flag = |c| if c == 'i' { CASE_INSENSITIVE } else { DOTALL };
        letters.chars().fold(0, |flags, c| flags | flag(c))
    }

    fn class(&mut self) -> Result<ClassUnicode> {
        let is_negated = self.eat('^');
        let mut ranges = Vec::new();
        while ranges.is_empty() || !self.eat(']') {
            let first = match self.class_item()? {
                Item::Char(first) => first,
                Item::Class(class) => {
                    ranges.extend(class.ranges());
                    continue;
                }
            };
            let is_range = !self.rest.ends_with(&[(']', false), ('-', false)]) && self.eat('-');
            let last = match is_range.then(|| self.class_item()).transpose()? {
                None => first,
                Some(Item::Char(last)) if last >= first => last,
                Some(_) => return Err(MALFORMED),
            };
            // Java would match one half of a surrogate pair.
            if first < '\u{e000}' && last >= '\u{e000}' {
                return Err("a range that includes the surrogates");
            }
            ranges.push(ClassUnicodeRange::new(first, last));
        }
        let class = self.folded(ClassUnicode::new(ranges));
        Ok(if is_negated { negated(class) } else { class })
    }

    fn class_item(&mut self) -> Result<Item> {
        match self.rest.pop().ok_or(MALFORMED)? {
            ('[' | ']', false) => Err("nested classes and unescaped brackets in a class"),
            ('&', false) if self.peek() == Some('&') => Err("intersections of classes"),
            ('\\', false) => self.escape(),
            (c, _) => Ok(Item::Char(c)),
        }
    }

    /// What follows a backslash, inside or outside a class.
    fn escape(&mut self) -> Result<Item> {
        let (c, _) = self.rest.pop().ok_or(MALFORMED)?;
        let class = match c.to_ascii_lowercase() {
            'd' => DIGIT,
            's' => SPACE,
            'w' => WORD,
            'p' => self.posix_class()?,
            _ => return self.escaped_char(c).map(Item::Char),
        };
        let class = class_of(class);
        Ok(Item::Class(if c.is_uppercase() { negated(class) } else { class }))
    }

    fn escaped_char(&mut self, c: char) -> Result<char> {
        let code = match c {
            'a' => 0x07,
            't' => 0x09,
            'n' => 0x0a,
            'f' => 0x0c,
            'r' => 0x0d,
            'e' => 0x1b,
            '0' if matches!(self.peek(), Some('0'..='3')) => self.number(8, 1, 3)?,
            '0' => self.number(8, 1, 2)?,
            'u' => self.number(16, 4, 4)?,
            'x' if self.eat('{') => {
                let code = self.number(16, 1, 6)?;
                self.expect('}')?;
                code
            }
            'x' => self.number(16, 2, 2)?,
            _ if c.is_ascii_alphanumeric() => return Err("back references and uncommon escapes"),
            _ => u32::from(c),
        };
        char::from_u32(code).ok_or("escaped surrogates")
    }

    fn posix_class(&mut self) -> Result<&'static str> {
        const UNKNOWN: &str = "Unicode properties";
        self.expect('{').map_err(|_| UNKNOWN)?;
        let class = match self.take_while(8, |c| c.is_ascii_alphabetic()).as_str() {
            // Versions of Java disagree on whether the flag applies to these two.
            "Lower" if self.flags & CASE_INSENSITIVE == 0 => "az",
            "Upper" if self.flags & CASE_INSENSITIVE == 0 => "AZ",
            "ASCII" => "\0\x7f",
            "Alpha" => "AZaz",
            "Digit" => DIGIT,
            "Alnum" => "09AZaz",
            "Punct" => "!/:@[`{~",
            "Graph" => "!~",
            "Print" => " ~",
            "Blank" => "\t\t  ",
            "Cntrl" => "\0\x1f\x7f\x7f",
            "XDigit" => "09AFaf",
            "Space" => SPACE,
            _ => return Err(UNKNOWN),
        };
        self.expect('}').map(|()| class).map_err(|_| UNKNOWN)
    }

    fn matching(&self, item: Item) -> Hir {
        any_of(match item {
            Item::Char(c) => self.folded(ClassUnicode::new([ClassUnicodeRange::new(c, c)])),
            Item::Class(class) => class,
        })
    }

    /// Adds the other case of ASCII letters, if case is ignored.
    fn folded(&self, mut class: ClassUnicode) -> ClassUnicode {
        if self.flags & CASE_INSENSITIVE != 0 {
            let mut letters = class_of("AZaz");
            letters.intersect(&class);
            let swap = |c: char| char::from(c as u8 ^ 0x20);
            let swapped = |range: &ClassUnicodeRange| ClassUnicodeRange::new(swap(range.start()), swap(range.end()));
            class.union(&ClassUnicode::new(letters.iter().map(swapped)));
        }
        class
    }
}

/// Java's `$`: the end, or before a final line terminator, but not in the middle of a final CRLF.
fn end_of_input() -> Piece {
    let crlf = Hir::literal(&b"\r\n"[..]);
    let ascii = Hir::alternation(vec![crlf, any_of(class_of("\n\n\r\r")), Hir::empty()]);
    let ascii = Hir::concat(vec![Hir::look(Look::EndCRLF), ascii]);
    let terminator = Hir::alternation(vec![ascii, any_of(class_of("\u{85}\u{85}\u{2028}\u{2029}"))]);
    let hir = Hir::concat(vec![terminator, Hir::look(Look::End)]);
    Piece { hir, is_final: true }
}

fn class_of(bounds: &str) -> ClassUnicode {
    let ranges = bounds.chars().zip(bounds.chars().skip(1)).step_by(2);
    ClassUnicode::new(ranges.map(|(first, last)| ClassUnicodeRange::new(first, last)))
}

fn negated(mut class: ClassUnicode) -> ClassUnicode {
    class.negate();
    class
}

/// Spells out the class in UTF-8. The compiler could do that, but would fill a table of 300 KiB for each request.
fn any_of(class: ClassUnicode) -> Hir {
    let byte = |range: &Utf8Range| {
        let class = ClassBytes::new([ClassBytesRange::new(range.start, range.end)]);
        Hir::class(Class::Bytes(class))
    };
    let sequences = (class.iter()).flat_map(|range| Utf8Sequences::new(range.start(), range.end()));
    let sequences = sequences.map(|sequence| Hir::concat(sequence.as_slice().iter().map(byte).collect()));
    Hir::alternation(sequences.collect())
}
