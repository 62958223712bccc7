//! The scalar functions and operators, with PostgreSQL's signatures and meaning (ADR 95).
//!
//! `pg_proc` lists them, and tests/test_functions.py compares each one that it finds there with PostgreSQL.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `numbers`, `strings`, `times`, `formats`, `arrays` | PostgreSQL's functions |
//! | `keys` | Parts of row keys |
//! | `system` | What the catalog queries of tools call |
//! | `casts` | Conversions |
//! | `call` | A function as DataFusion sees it |
//! | `moving` | Aggregates over a moving frame |
//! | `opaque` | Keeps the optimizer from wrong conclusions |
//! | `subquery` | A subquery as a function of the outer columns that it uses |

pub mod arrays;
mod call;
pub mod casts;
mod formats;
mod keys;
pub mod moving;
mod numbers;
pub mod opaque;
mod strings;
pub mod subquery;
mod system;
mod times;

pub use call::{Arguments, Body, Call};
pub use formats::finest_unit;
pub use system::format_template;

use crate::error::{Error, Result, code};
use crate::types::Type;
use std::sync::LazyLock;

/// A signature such as `round(numeric, int4) numeric`, and its body. A `?` after it passes NULLs to the body.
type Entry = (&'static str, Body);

/// A signature with one of these words stands for one signature per type.
const GENERICS: [(&str, &[&str]); 3] = [
    ("INT", &["int2", "int4", "int8"]),
    ("NUMBER", &["int2", "int4", "int8", "numeric", "float8"]),
    ("STAMP", &["timestamp", "timestamptz"]),
];

/// In `pg_proc`, the functions are numbered from this on.
pub const FIRST_OID: i64 = 20_000;

pub static ALL: LazyLock<Vec<Function>> = LazyLock::new(|| {
    let tables = [
        numbers::ALL,
        strings::ALL,
        times::ALL,
        formats::ALL,
        arrays::ALL,
        keys::ALL,
        system::ALL,
    ];
    let entries = tables.into_iter().flatten();
    entries
        .flat_map(|(signature, body)| Function::parse(signature, *body))
        .collect()
});

pub struct Function {
    pub name: &'static str,
    /// An unknown type, `any` in a signature, stands for the one that those arguments have in common.
    pub parameters: Vec<Type>,
    pub result: Type,
    pub takes_null: bool,
    pub body: Body,
}

impl Function {
    fn parse(signature: &'static str, body: Body) -> Vec<Function> {
        let (name, rest) = signature.split_once('(').expect("a signature has parameters");
        let generic = GENERICS.iter().find(|(word, _)| rest.contains(word));
        let (word, instances) = generic.copied().unwrap_or(("", &[""]));
        let type_of = |name: &str| match name {
            "any" => Type::Unknown,
            "any[]" => Type::Array(&Type::Unknown),
            _ => Type::named(name).expect("a signature has known types"),
        };
        let mut functions = Vec::new();
        for instance in instances {
            let words = rest.split([',', ' ', ')', '?']).filter(|name| !name.is_empty());
            let mut parameters = Vec::from_iter(words.map(|name| type_of(&name.replace(word, instance))));
            let result = parameters.pop().expect("a signature has a result");
            functions.push(Function {
                name,
                parameters,
                result,
                takes_null: rest.ends_with('?'),
                body,
            });
        }
        functions
    }

    pub fn parameter_names(&self) -> String {
        Vec::from_iter(self.parameters.iter().map(|it| generic_name(*it))).join(", ")
    }

    pub fn result_name(&self) -> String {
        generic_name(self.result)
    }

    /// The types of the parameters and of the result for these arguments. `None` if they do not fit.
    pub fn instantiate(&self, arguments: &[Type]) -> Option<(Vec<Type>, Type)> {
        let mut elements = Vec::new();
        for (parameter, argument) in self.parameters.iter().zip(arguments) {
            match (parameter, argument) {
                (Type::Unknown, element) | (Type::Array(Type::Unknown), &Type::Array(element)) => {
                    elements.push(*element)
                }
                _ if argument.widens_to(*parameter) => {}
                _ => return None,
            }
        }
        let element = Type::unified(elements).ok()?.without_scale();
        let instance = |generic: &Type| match generic {
            Type::Unknown => Some(element),
            Type::Array(Type::Unknown) => element.array().ok(),
            other => Some(*other),
        };
        let parameters = self.parameters.iter().map(instance).collect::<Option<_>>()?;
        Some((parameters, instance(&self.result)?))
    }
}

/// Chooses among the functions of a name, by the rules in the chapter "Type Conversion" of PostgreSQL's manual.
pub fn resolve(name: &str, arguments: &[Type]) -> Result<&'static Function> {
    let given = Vec::from_iter(arguments.iter().map(|it| it.without_scale()));
    let fits =
        |it: &&Function| it.name == name && it.parameters.len() == given.len() && it.instantiate(&given).is_some();
    let mut candidates = Vec::from_iter(ALL.iter().filter(fits));
    let known = given.iter().find(|it| **it != Type::Unknown);
    let is_operator = !name.starts_with(char::is_alphabetic);
    if is_operator && let Some(known) = known {
        let assumed = Vec::from_iter(given.iter().map(|it| if *it == Type::Unknown { *known } else { *it }));
        if let Some(exact) = candidates.iter().find(|it| it.parameters == assumed) {
            return Ok(exact);
        }
    }
    let preferences: [fn(Type, Type) -> bool; 4] = [
        |argument, parameter| argument == parameter && argument != Type::Unknown,
        |argument, parameter| argument != Type::Unknown && is_preferred(parameter) && argument != parameter,
        |argument, parameter| argument == Type::Unknown && parameter == Type::Text,
        |argument, parameter| argument == Type::Unknown && is_preferred(parameter) && parameter != Type::Interval,
    ];
    for is_better in preferences {
        let score = |it: &Function| {
            given
                .iter()
                .zip(&it.parameters)
                .filter(|(a, p)| is_better(**a, **p))
                .count()
        };
        let best = candidates.iter().map(|it| score(it)).max();
        candidates.retain(|it| Some(score(it)) == best);
    }
    if let [only] = candidates[..] {
        return Ok(only);
    }
    let types = Vec::from_iter(given.iter().map(Type::to_string)).join(", ");
    let kind = if is_operator { "operator" } else { "function" };
    let problem = if candidates.is_empty() {
        "not supported"
    } else {
        "ambiguous"
    };
    let error = Error::new(
        code::UNDEFINED_FUNCTION,
        format!("the {kind} {name}({types}) is {problem}"),
    );
    if ALL.iter().all(|it| it.name != name) {
        return Err(error.hint("in psql, \\df lists the functions"));
    }
    Err(error.hint(&format!(
        "cast the arguments to other types; in psql, \\df {name} lists those that it takes"
    )))
}

fn generic_name(of: Type) -> String {
    of.to_string()
        .replace("unknown[]", "anyarray")
        .replace("unknown", "anyelement")
}

fn is_preferred(of: Type) -> bool {
    matches!(of, Type::Float8 | Type::Text | Type::Timestamptz | Type::Interval)
}

fn invalid(message: impl ToString) -> Error {
    Error::new(code::INVALID_PARAMETER_VALUE, message)
}
