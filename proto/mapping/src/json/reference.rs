//! How a mapping names a part of a message.
//!
//! | Reference | Meaning |
//! |---|---|
//! | `a.b` | A member of the record, by its flattened name |
//! | `$.a[*]`, `@.a` | JSONPath (RFC 9535), from the message or from the record |
//! | `#member`, `#member.1` | The name of the innermost, or of the first, member that encloses the record |
//! | `#key`, `#header.NAME`, `#time` | What the transport knows; see [`Envelope`] |
//! | `'text'` | That text |
//! | `a\|b` | The first of these that is present and not null |

use super::document::{Document, Kind, NodeId};
use super::roles::Roles;
use crate::envelope::{Envelope, EnvelopePart};
use crate::error::{MappingError, Result, excerpt, invalid};
use crate::options::{Options, split_lists, split_outside_brackets};
use hashbrown::HashMap;
use serde_json::{Map, Number, Value};
use serde_json_path::JsonPath;
use std::borrow::Cow;
use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

#[derive(Clone, Debug)]
enum Alternative {
    Name(String),
    Record,
    Literal(String),
    Path {
        path: JsonPath,
        is_from_root: bool,
    },
    /// Counted from 1 at the root; `None` is the innermost.
    Member(Option<usize>),
    Envelope(EnvelopePart),
}

/// A parsed reference.
#[derive(Clone, Debug)]
pub(crate) struct Reference {
    pub(crate) text: String,
    alternatives: Vec<Alternative>,
}

/// A reference that is reported as long as it has matched nothing.
#[derive(Debug)]
pub(super) struct Expected {
    pub(super) reference: Reference,
    /// The flag and the reference, until it matches.
    pub(super) unmatched: Option<String>,
}

impl Expected {
    /// Parses the comma-separated values of a flag.
    pub(super) fn list(options: &Options, flag: &str, lists: &[String]) -> Result<Vec<Expected>> {
        let mut all = Vec::new();
        for text in split_lists(lists) {
            all.push(Expected {
                reference: Reference::parse(&text)?,
                unmatched: options.expected(flag, &text),
            });
        }
        Ok(all)
    }

    /// The nodes that the reference selects.
    pub(super) fn all(&mut self, resolver: &Resolver<'_>, record: NodeId) -> Result<Rc<[NodeId]>> {
        let nodes = resolver.all(&self.reference, record)?;
        if !nodes.is_empty() {
            self.unmatched = None;
        }
        Ok(nodes)
    }
}

/// Whether an alternative is JSONPath. `@timestamp` and `$id` are names.
pub(crate) fn is_path(text: &str) -> bool {
    matches!(text.as_bytes(), [b'$' | b'@'] | [b'$' | b'@', b'.' | b'[', ..])
}

impl Reference {
    pub(crate) fn parse(text: &str) -> Result<Reference> {
        let alternative = |text: &str| match (text, text.strip_prefix("#member.")) {
            ("@", _) => Ok(Alternative::Record),
            _ if text.len() > 1 && text.starts_with('\'') && text.ends_with('\'') => {
                Ok(Alternative::Literal(text[1..text.len() - 1].to_owned()))
            }
            ("#member", _) => Ok(Alternative::Member(None)),
            (_, Some(level)) if level.parse().is_ok_and(|level: usize| level > 0) => {
                Ok(Alternative::Member(level.parse().ok()))
            }
            _ if text.starts_with('#') => EnvelopePart::parse(text).map(Alternative::Envelope),
            _ if is_path(text) => {
                let path = JsonPath::parse(&format!("${}", &text[1..]))
                    .map_err(|error| MappingError::usage(format!("{} is not JSONPath: {error}", excerpt(text))))?;
                let is_from_root = text.starts_with('$');
                Ok(Alternative::Path { path, is_from_root })
            }
            _ => Ok(Alternative::Name(text.to_owned())),
        };
        let alternatives = split_outside_brackets(text, '|').into_iter();
        Ok(Reference {
            text: text.to_owned(),
            alternatives: alternatives
                .map(|text| alternative(text.trim()))
                .collect::<Result<_>>()?,
        })
    }

    /// Whether the message's body has no part in it.
    pub(crate) fn is_envelope(&self) -> bool {
        self.alternatives
            .iter()
            .all(|it| matches!(it, Alternative::Envelope(_)))
    }

    pub(crate) fn has_paths(&self) -> bool {
        self.alternatives
            .iter()
            .any(|it| matches!(it, Alternative::Path { .. }))
    }
}

/// What a reference stands for.
#[derive(Debug)]
pub(crate) enum Found<'a> {
    Node(NodeId),
    Text(Cow<'a, [u8]>),
    /// `#time`, in microseconds.
    Time(i64),
}

/// A document as the JSONPath library needs it. It does not move, so an address identifies a value.
struct Mirror {
    root: Box<Value>,
    nodes: HashMap<*const Value, NodeId>,
}

/// The address of an alternative, or null for the time, and the node that it starts from.
type Start = (*const Alternative, NodeId);

/// Resolves references in one document.
pub(crate) struct Resolver<'a> {
    pub(crate) document: &'a Document<'a>,
    pub(crate) envelope: Envelope<'a>,
    mirror: OnceCell<Result<Mirror>>,
    /// The results that many records share.
    shared: RefCell<HashMap<Start, Rc<[NodeId]>>>,
}

impl<'a> Resolver<'a> {
    pub(crate) fn new(document: &'a Document<'a>, envelope: Envelope<'a>) -> Resolver<'a> {
        Resolver {
            document,
            envelope,
            mirror: OnceCell::new(),
            shared: RefCell::default(),
        }
    }

    /// The one value of a reference. A name that the record lacks is looked up in the objects that enclose it.
    pub(crate) fn one(&self, reference: &Reference, record: NodeId) -> Result<Option<Found<'a>>> {
        let document = self.document;
        for alternative in &reference.alternatives {
            let found = match alternative {
                Alternative::Name(name) => {
                    let objects = document
                        .outward(record)
                        .skip(1)
                        .filter(|id| document[*id].kind == Kind::Object);
                    let in_object = |object| {
                        self.once(Some(alternative), object, || {
                            Ok(Vec::from_iter(document.find(object, name)))
                        })
                    };
                    let enclosing = || objects.flat_map(in_object).find_map(|nodes| nodes.first().copied());
                    document.find(record, name).or_else(enclosing).map(Found::Node)
                }
                Alternative::Record | Alternative::Path { .. } => match self.nodes(alternative, record)?[..] {
                    [] => None,
                    [node] => Some(Found::Node(node)),
                    _ => return Err(invalid(format!("{} selects several values", excerpt(&reference.text)))),
                },
                Alternative::Literal(text) => Some(Found::Text(text.clone().into_bytes().into())),
                Alternative::Member(level) => {
                    let members: Vec<NodeId> = document.outward(record).filter(|id| document.is_member(*id)).collect();
                    let at = level.map_or(Some(0), |level| members.len().checked_sub(level));
                    let member = at.and_then(|at| members.get(at));
                    member.map(|id| Found::Text(Cow::Borrowed(document[*id].name.as_bytes())))
                }
                Alternative::Envelope(EnvelopePart::Time) => self.envelope.time_micros.map(Found::Time),
                Alternative::Envelope(part) => self.envelope.get(part).map(Found::Text),
            };
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The nodes that a reference selects. Names are looked up in the record only.
    pub(crate) fn all(&self, reference: &Reference, record: NodeId) -> Result<Rc<[NodeId]>> {
        for alternative in &reference.alternatives {
            let nodes = self.nodes(alternative, record)?;
            if !nodes.is_empty() {
                return Ok(nodes);
            }
        }
        Ok(Rc::default())
    }

    /// The members that hold the time of the innermost object around `record` that has one.
    pub(super) fn enclosing_time(&self, record: NodeId) -> Result<Rc<[NodeId]>> {
        for object in self.document.outward(record).skip(1) {
            let nodes = self.once(None, object, || {
                let mut roles = Roles::default();
                roles.update(self.document, object);
                Ok(roles.time(self.document, object)?.collect())
            })?;
            if !nodes.is_empty() {
                return Ok(nodes);
            }
        }
        Ok(Rc::default())
    }

    fn nodes(&self, alternative: &Alternative, record: NodeId) -> Result<Rc<[NodeId]>> {
        match alternative {
            Alternative::Name(name) => Ok(self.document.find(record, name).into_iter().collect()),
            Alternative::Record => Ok([record].into()),
            Alternative::Path {
                path,
                is_from_root: true,
            } => self.once(Some(alternative), 0, || self.query(path, 0)),
            Alternative::Path { path, .. } => self.query(path, record).map(Rc::from),
            Alternative::Literal(_) | Alternative::Member(_) | Alternative::Envelope(_) => Ok(Rc::default()),
        }
    }

    /// Without this, a message with many records would take quadratic time.
    fn once(
        &self,
        alternative: Option<&Alternative>,
        from: NodeId,
        find: impl FnOnce() -> Result<Vec<NodeId>>,
    ) -> Result<Rc<[NodeId]>> {
        let key = (alternative.map_or(std::ptr::null(), std::ptr::from_ref), from);
        if let Some(known) = self.shared.borrow().get(&key) {
            return Ok(known.clone());
        }
        let nodes: Rc<[NodeId]> = find()?.into();
        self.shared.borrow_mut().insert(key, nodes.clone());
        Ok(nodes)
    }

    fn query(&self, path: &JsonPath, from: NodeId) -> Result<Vec<NodeId>> {
        let own;
        let mirror = match from {
            0 => self.mirror.get_or_init(|| Mirror::new(self.document, 0)),
            _ => {
                own = Mirror::new(self.document, from);
                &own
            }
        };
        let mirror = mirror.as_ref().map_err(MappingError::clone)?;
        let values = path.query(&mirror.root).into_iter().filter(|value| !value.is_null());
        let mut nodes: Vec<NodeId> = values
            .filter_map(|value| mirror.nodes.get(&std::ptr::from_ref(value)).copied())
            .collect();
        // The copy has the members in the order of their names, and the order decides which reading replaces another.
        nodes.sort_unstable();
        Ok(nodes)
    }
}

impl Mirror {
    fn new(document: &Document<'_>, id: NodeId) -> Result<Mirror> {
        let (root, mut nodes) = (Box::new(value_of(document, id)?), HashMap::new());
        let mut pending = vec![(&*root, id)];
        while let Some((value, id)) = pending.pop() {
            nodes.insert(std::ptr::from_ref(value), id);
            let children = document.children(id);
            match value {
                Value::Array(elements) => pending.extend(elements.iter().zip(children)),
                Value::Object(members) => {
                    pending.extend(children.filter_map(|child| Some((members.get(&*document[child].name)?, child))));
                }
                _ => {}
            }
        }
        Ok(Mirror { root, nodes })
    }
}

/// Converts a node to a JSON value. Only filters see these values, so numbers may be rounded.
fn value_of(document: &Document<'_>, id: NodeId) -> Result<Value> {
    let (node, children) = (&document[id], document.children(id));
    Ok(match (node.kind, &*node.text) {
        (Kind::Null, _) => Value::Null,
        (Kind::Plain, "true" | "false") => Value::Bool(node.text == "true"),
        (Kind::Plain, text) => text.parse::<Number>().map_or_else(|_| text.into(), Value::Number),
        (Kind::String, text) => text.into(),
        (Kind::Array, _) => Value::Array(children.map(|child| value_of(document, child)).collect::<Result<_>>()?),
        (Kind::Object, _) => {
            let mut members = Map::new();
            for child in children {
                let name = &document[child].name;
                if members.insert(name.to_string(), value_of(document, child)?).is_some() {
                    return Err(invalid(format!("an object has two members named {}", excerpt(name))));
                }
            }
            Value::Object(members)
        }
    })
}
