//! A parsed JSON value. `serde_json` is not used for it, because that rounds numbers and drops repeated names.
//!
//! The nodes lie in one list, each before its children:
//! ```text
//! {"a":{"b":1},"c":2}     0 object, ends at 4 | 1 "a" object, ends at 3 | 2 "b" 1 | 3 "c" 2
//! ```

use crate::error::{MappingError, Result, excerpt, invalid};
use crate::number::{has_leading_zero, take_number};
use serde::de::Deserialize;
use std::borrow::Cow;
use std::ops::Range;

/// The most values of a document, at all levels.
pub(crate) const NODES_MAX: usize = 100_000;
const DEPTH_MAX: usize = 32;
/// Python and some firmware write these, although JSON has no such numbers.
const WORDS: [(&str, Kind); 6] = [
    ("true", Kind::Plain),
    ("false", Kind::Plain),
    ("null", Kind::Null),
    ("NaN", Kind::Plain),
    ("Infinity", Kind::Plain),
    ("-Infinity", Kind::Plain),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Null,
    /// A number or a boolean.
    Plain,
    String,
    Array,
    Object,
}

/// The position of a node in its document. The root is at 0.
pub(crate) type NodeId = usize;

#[derive(Debug)]
pub(crate) struct Node<'a> {
    /// The member's name, which is empty for the root and for an element of an array.
    pub(crate) name: Cow<'a, str>,
    /// A string's contents, or any other value as it is written.
    pub(crate) text: Cow<'a, str>,
    pub(crate) kind: Kind,
    parent: u32,
    /// The position after the node's last descendant.
    end: u32,
    /// The value's bytes in the document.
    span: Range<u32>,
}

#[derive(Debug)]
pub(crate) struct Document<'a> {
    nodes: Vec<Node<'a>>,
}

impl<'a> std::ops::Index<NodeId> for Document<'a> {
    type Output = Node<'a>;

    fn index(&self, id: NodeId) -> &Node<'a> {
        &self.nodes[id]
    }
}

/// Why text is not a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    Syntax,
    TooLarge,
}

impl Unreadable {
    pub(crate) fn explain(self, text: &str) -> MappingError {
        invalid(match self {
            Unreadable::Syntax => format!("the line is not a JSON object: {}", excerpt(text)),
            Unreadable::TooLarge => {
                format!("the record has more than {NODES_MAX} values or {DEPTH_MAX} levels; split it")
            }
        })
    }
}

/// Parses one JSON value from the start of `text`. Returns it with the rest.
pub(crate) fn take<'a, T: Deserialize<'a>>(text: &'a str) -> Option<(T, &'a str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

/// Takes a string from `text`, like [`take`]. The string is borrowed unless it has escapes.
#[inline]
fn take_string(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let inner = text.strip_prefix('"')?;
    let end = inner.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20))?;
    match inner.as_bytes()[end] {
        b'"' => Some((Cow::Borrowed(&inner[..end]), &inner[end + 1..])),
        _ => take::<String>(text).map(|(string, rest)| (Cow::Owned(string), rest)),
    }
}

#[inline]
fn take_scalar(text: &str) -> Option<(Cow<'_, str>, Kind, &str)> {
    if text.starts_with('"') {
        return take_string(text).map(|(string, rest)| (string, Kind::String, rest));
    }
    if let Some((number, rest)) = take_number(text) {
        return (!has_leading_zero(number)).then_some((Cow::Borrowed(number), Kind::Plain, rest));
    }
    let (word, kind) = WORDS.into_iter().find(|(word, _)| text.starts_with(word))?;
    Some((Cow::Borrowed(word), kind, &text[word.len()..]))
}

impl<'a> Document<'a> {
    /// Parses text that is exactly one value.
    pub(crate) fn parse(text: &'a str) -> Result<Document<'a>> {
        match Document::take(text.trim_ascii()) {
            Ok((document, "")) => Ok(document),
            other => Err(other.err().unwrap_or(Unreadable::Syntax).explain(text)),
        }
    }

    /// Parses the value at the start of `text`, and returns it with the rest.
    pub(crate) fn take(text: &'a str) -> std::result::Result<(Document<'a>, &'a str), Unreadable> {
        u32::try_from(text.len()).map_err(|_| Unreadable::TooLarge)?;
        let mut document = Document {
            nodes: Vec::with_capacity(16),
        };
        let rest = document.push(text.len(), Cow::Borrowed(""), text, 0, 0)?;
        Ok((document, rest))
    }

    /// Appends the value at the start of `text`, which is the end of `total` bytes.
    fn push(
        &mut self,
        total: usize,
        name: Cow<'a, str>,
        text: &'a str,
        parent: u32,
        depth: usize,
    ) -> std::result::Result<&'a str, Unreadable> {
        use Unreadable::Syntax;
        let id = self.nodes.len();
        let start = (total - text.len()) as u32;
        if id == NODES_MAX || depth > DEPTH_MAX {
            return Err(Unreadable::TooLarge);
        }
        let (own, kind, rest) = match text.as_bytes().first() {
            Some(b'{') => (Cow::Borrowed(""), Kind::Object, &text[1..]),
            Some(b'[') => (Cow::Borrowed(""), Kind::Array, &text[1..]),
            _ => take_scalar(text).ok_or(Syntax)?,
        };
        self.nodes.push(Node {
            name,
            text: own,
            kind,
            parent,
            end: id as u32 + 1,
            span: start..(total - rest.len()) as u32,
        });
        let mut rest = rest.trim_ascii_start();
        let closing = match kind {
            Kind::Object => '}',
            Kind::Array => ']',
            _ => return Ok(rest),
        };
        while !rest.starts_with(closing) {
            if self.nodes.len() > id + 1 {
                rest = rest.strip_prefix(',').ok_or(Syntax)?.trim_ascii_start();
            }
            let mut child_name = Cow::Borrowed("");
            if kind == Kind::Object {
                let (name, after) = take_string(rest).ok_or(Syntax)?;
                let value = after.trim_ascii_start().strip_prefix(':').ok_or(Syntax)?;
                child_name = name;
                rest = value.trim_ascii_start();
            }
            rest = self.push(total, child_name, rest, id as u32, depth + 1)?;
        }
        let end = self.nodes.len() as u32;
        let length = text.len() - rest.len() + 1;
        let node = &mut self.nodes[id];
        node.text = Cow::Borrowed(&text[..length]);
        node.end = end;
        node.span.end = start + length as u32;
        Ok(rest[1..].trim_ascii_start())
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The members of an object or the elements of an array, in order.
    pub(crate) fn children(&self, id: NodeId) -> impl Iterator<Item = NodeId> + Clone {
        let end = self.nodes[id].end as usize;
        let within = move |child: &NodeId| *child < end;
        std::iter::successors(Some(id + 1).filter(within), move |child| {
            Some(self.nodes[*child].end as usize).filter(within)
        })
    }

    pub(crate) fn parent(&self, id: NodeId) -> Option<NodeId> {
        (id > 0).then(|| self.nodes[id].parent as usize)
    }

    /// The node and those that enclose it, from the inside out.
    pub(crate) fn outward(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        std::iter::successors(Some(id), |id| self.parent(*id))
    }

    /// Whether the node is a member of an object.
    pub(crate) fn is_member(&self, id: NodeId) -> bool {
        self.parent(id).is_some_and(|parent| self[parent].kind == Kind::Object)
    }

    /// Where the node is in the root's text.
    pub(crate) fn span(&self, id: NodeId) -> Range<usize> {
        self.nodes[id].span.start as usize..self.nodes[id].span.end as usize
    }

    /// The member of an object with exactly this name, unless it is null.
    pub(crate) fn member(&self, id: NodeId, name: &str) -> Option<NodeId> {
        let mut members = self.children(id).take_while(|_| self[id].kind == Kind::Object);
        members.find(|child| self[*child].name == name && self[*child].kind != Kind::Null)
    }

    /// The descendant that has this name once the node is flattened, such as `a.b` or `list.0`, unless it is null.
    pub(crate) fn find(&self, id: NodeId, name: &str) -> Option<NodeId> {
        let below = |child: NodeId, rest: &str| match rest {
            "" => Some(child).filter(|child| self[*child].kind != Kind::Null),
            _ => self.find(child, rest.strip_prefix('.')?),
        };
        if self[id].kind == Kind::Array {
            let (index, rest) = name.split_at(name.find('.').unwrap_or(name.len()));
            return below(self.children(id).nth(index.parse().ok()?)?, rest);
        }
        (self.children(id)).find_map(|child| below(child, name.strip_prefix(&*self[child].name)?))
    }
}
