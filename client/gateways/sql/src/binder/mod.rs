//! From a parsed query to a DataFusion plan, by PostgreSQL's rules for names and types (ADR 95). What it does not know,
//! it refuses.
//!
//! Every column of a plan has a name that is unique in the statement, and every conversion is explicit. DataFusion
//! therefore resolves no name and chooses no type.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `query` | `WITH`, `UNION`, `LIMIT` |
//! | `from` | Relations and joins |
//! | `select`, `groups` | The steps of a `SELECT` |
//! | `expr`, `conditions`, `comparisons`, `calls` | Expressions |
//! | `aggregates`, `windows` | Their functions |
//! | `subqueries` | As joins or as functions |
//! | `convert` | Constants, parameters and casts |
//! | `system` | `pg_catalog` and `information_schema` |

mod aggregates;
mod calls;
mod comparisons;
mod conditions;
mod convert;
mod expr;
mod from;
mod groups;
mod query;
mod select;
mod subqueries;
mod system;
mod windows;

pub use convert::Parameter;
pub use system::{Listed, Listing};

use crate::error::{Error, Result, code};
use crate::query::Settings;
use crate::scan::{ROW, Relation, Source, TIMESTAMP};
use crate::types::{Type, Value};
use datafusion::arrow::datatypes::Field;
use datafusion::common::Column;
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr::Placeholder;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, Projection, SortExpr, lit};
use datafusion::sql::sqlparser::ast::{self, Ident, ObjectName};
use std::collections::HashMap;
use std::sync::Arc;

/// What the planner has looked up for a statement.
#[derive(Default)]
pub struct Known {
    /// The relations, keyed by table and name.
    pub relations: HashMap<(String, String), Relation>,
    pub listing: Option<Listing>,
}

/// What the planner must look up before it tries again.
pub enum Missing {
    Relation(String, String),
    /// A column that one of these families may have.
    Column {
        name: String,
        families: Vec<Arc<Source>>,
    },
    Listing {
        with_columns: bool,
    },
}

/// A family that is not known to have a name, which was therefore taken from another family.
pub struct Rival {
    pub name: String,
    pub source: Arc<Source>,
}

pub struct Binder<'a> {
    known: &'a Known,
    settings: &'a Settings,
    state: &'a SessionState,
    parameters: &'a mut Vec<Parameter>,
    now_micros: i64,
    /// The columns of the enclosing queries, the innermost last.
    outer: Vec<Vec<Named>>,
    ctes: Vec<query::Cte>,
    names: usize,
    /// The reads of families and the calls of `random()` so far.
    unrepeatable_steps: usize,
    /// The plan of each `WITH` that has such a step, and that became a part of a subquery.
    inlined: Vec<LogicalPlan>,
    pub missing: Option<Missing>,
    /// The families whose columns a `*` has expanded.
    pub starred: Vec<Arc<Source>>,
    pub rivals: Vec<Rival>,
    /// The plans that are hidden in functions.
    pub subqueries: Vec<LogicalPlan>,
}

/// A statement's plan, and the names and types of its columns.
pub struct Bound {
    pub plan: LogicalPlan,
    pub columns: Vec<(String, Type)>,
}

#[derive(Clone, Debug, PartialEq)]
struct Typed {
    expr: Expr,
    of: Type,
}

/// A column of a plan as the statement can name it.
#[derive(Clone, Debug)]
struct Named {
    /// The alias of its relation, or the schema and the name.
    relation: Vec<String>,
    name: String,
    column: Column,
    of: Type,
    /// A `USING` has replaced it, except after the name of its relation.
    is_merged: bool,
    /// Whether the column is a quoted constant, to which a `UNION` may give another type than text.
    is_quoted: bool,
    /// The family that the column comes from, directly or through a `*`. The family may have further columns that are
    /// not known.
    family: Option<Arc<Source>>,
}

/// A plan and its columns. The plan may have more.
#[derive(Clone)]
struct Records {
    plan: LogicalPlan,
    columns: Vec<Named>,
    /// Whether the plan comes from a system relation that never has records.
    is_empty: bool,
    /// The order of a subquery's `ORDER BY`. SQL does not promise to keep that order, but PostgreSQL does, and
    /// `array_agg` shows it.
    order: Vec<SortExpr>,
}

/// Where an expression is.
struct Context<'a> {
    input: &'a Records,
    /// `None` outside the select list, `HAVING` and `ORDER BY`.
    steps: Option<Steps>,
    windows: &'a [ast::NamedWindowDefinition],
}

/// What is computed before the expressions of a select list, and the name of each result.
#[derive(Default)]
struct Steps {
    aggregates: Vec<(Expr, String)>,
    /// The arguments of each `grouping()`.
    groupings: Vec<(Vec<Expr>, String)>,
    windows: Vec<(Expr, String)>,
    /// Arrays whose elements become records.
    sets: Vec<(Expr, String)>,
}

impl<'a> Binder<'a> {
    pub fn new(
        known: &'a Known,
        settings: &'a Settings,
        state: &'a SessionState,
        parameters: &'a mut Vec<Parameter>,
    ) -> Self {
        Binder {
            known,
            settings,
            state,
            parameters,
            now_micros: chrono::Utc::now().timestamp_micros(),
            outer: Vec::new(),
            ctes: Vec::new(),
            names: 0,
            unrepeatable_steps: 0,
            inlined: Vec::new(),
            missing: None,
            starred: Vec::new(),
            rivals: Vec::new(),
            subqueries: Vec::new(),
        }
    }

    pub fn bind(&mut self, query: &ast::Query) -> Result<Bound> {
        let records = self.query(query)?;
        let (mut exprs, mut columns) = (Vec::new(), Vec::new());
        for named in &records.columns {
            let mut value = named.value();
            if value.of.is_oid() && value.of != Type::Oid || value.of == Type::Unknown {
                value = self.convert(value, Type::Text)?;
            }
            if value.of.element().unwrap_or(value.of) == Type::Json {
                crate::functions::casts::check_text(value.of)?;
            }
            exprs.push(value.expr.alias(self.fresh(&named.name)));
            columns.push((named.name.clone(), value.of));
        }
        let plan = project(records.plan, exprs)?;
        Ok(Bound { plan, columns })
    }

    /// A name that nothing else in the statement has.
    fn fresh(&mut self, hint: &str) -> String {
        self.names += 1;
        format!("{hint}@{}", self.names)
    }

    /// Finds `name`, `relation.name` or `schema.relation.name`, also in the enclosing queries.
    fn column(&mut self, input: &Records, parts: &[Ident]) -> Result<Typed> {
        let parts = Vec::from_iter(parts.iter().map(normalized));
        let (name, relation) = parts.split_last().expect("a name has a part");
        let scopes = [&input.columns].into_iter().chain(self.outer.iter().rev());
        // The families of the scopes that are not known to have the name.
        let mut passed = Vec::new();
        for (depth, scope) in scopes.enumerate() {
            let candidates = Vec::from_iter(scope.iter().filter(|it| it.is_in(relation)));
            match Vec::from_iter(candidates.iter().filter(|it| it.name == *name))[..] {
                [found] if passed.is_empty() => {
                    self.rivals.extend(found.rivals(families_of(scope, relation)));
                    return Ok(if depth == 0 { found.value() } else { found.outer_value() });
                }
                [found] => return Err(found.needs_relation()),
                [] => passed.extend(families_of(scope, relation)),
                _ => {
                    return Err(Error::new(
                        code::AMBIGUOUS_COLUMN,
                        format!("the column {name} is ambiguous"),
                    ));
                }
            }
            if !relation.is_empty() && !candidates.is_empty() {
                break;
            }
        }
        self.missing = Some(Missing::Column {
            name: name.clone(),
            families: passed,
        });
        Err(Error::new(
            code::UNDEFINED_COLUMN,
            format!("there is no column {}", parts.join(".")),
        ))
    }

    /// Projects the values, and returns the column of each. One that is a column already keeps its name.
    fn materialize(&mut self, plan: LogicalPlan, values: &[Expr]) -> Result<(LogicalPlan, Vec<Column>)> {
        let (mut exprs, mut columns, mut seen) = (Vec::new(), Vec::new(), HashMap::<&Expr, Column>::new());
        for value in values {
            let column = match (seen.get(value), value) {
                (Some(column), _) if !value.is_volatile() => column.clone(),
                (_, Expr::Column(column)) => {
                    exprs.push(value.clone());
                    column.clone()
                }
                _ => {
                    let name = self.fresh("value");
                    exprs.push(value.clone().alias(&name));
                    Column::from_name(name)
                }
            };
            seen.insert(value, column.clone());
            columns.push(column);
        }
        Ok((project(plan, exprs)?, columns))
    }
}

impl Typed {
    fn new(expr: Expr, of: Type) -> Typed {
        Typed { expr, of }
    }

    fn constant(value: impl Into<Value>, of: Type) -> Result<Typed> {
        Ok(Typed::new(lit(value.into().into_scalar(of)?), of))
    }

    fn as_constant(&self) -> Option<Value> {
        Value::of_scalar(self.expr.as_literal()?, self.of).ok()
    }
}

impl Named {
    fn new(name: impl Into<String>, column: Column, of: Type) -> Named {
        Named {
            relation: Vec::new(),
            name: name.into(),
            column,
            of,
            is_merged: false,
            is_quoted: false,
            family: None,
        }
    }

    fn value(&self) -> Typed {
        Typed::new(Expr::Column(self.column.clone()), self.of)
    }

    /// Returns the column as a subquery sees it, which is a placeholder.
    fn outer_value(&self) -> Typed {
        let field = Arc::new(Field::new("", self.of.data_type(), true));
        let placeholder = Placeholder::new_with_field(self.column.flat_name(), Some(field));
        Typed::new(Expr::Placeholder(placeholder), self.of)
    }

    /// The other families that must lack this column's name. Metadata has precedence over readings, whose search would
    /// take a pass over their history.
    fn rivals(&self, mut families: Vec<Arc<Source>>) -> Vec<Rival> {
        let Some(own) = self
            .family
            .as_ref()
            .filter(|_| ![ROW, TIMESTAMP].contains(&&*self.name))
        else {
            return Vec::new();
        };
        families.retain(|other| !other.is_family_of(own) && (own.is_series || !other.is_series));
        let rival = |source| Rival {
            name: self.name.clone(),
            source,
        };
        families.into_iter().map(rival).collect()
    }

    /// The error for a subquery that names this outer column without its relation, and reads a family itself.
    fn needs_relation(&self) -> Error {
        let name = &self.name;
        let message = format!("{name} could be a column of the outer query, or of a family that the subquery reads");
        let outer = self.relation.last().map_or("RELATION", String::as_str);
        let hint = format!("put the relation before the name; for the outer column, write {outer}.{name}");
        Error::new(code::AMBIGUOUS_COLUMN, message).hint(&hint)
    }

    fn is_in(&self, relation: &[String]) -> bool {
        if relation.is_empty() {
            !self.is_merged
        } else {
            self.relation.ends_with(relation)
        }
    }
}

impl Records {
    fn new(plan: LogicalPlan, columns: Vec<Named>) -> Records {
        Records {
            plan,
            columns,
            is_empty: false,
            order: Vec::new(),
        }
    }

    /// One record without columns.
    fn unit() -> Result<Records> {
        Ok(Records::new(LogicalPlanBuilder::empty(true).build()?, Vec::new()))
    }

    /// Gives it a relation's name, and new names for its first columns.
    fn aliased(mut self, alias: Option<&ast::TableAlias>) -> Result<Records> {
        let Some(alias) = alias else { return Ok(self) };
        self.columns.retain(|column| !column.is_merged);
        if alias.columns.len() > self.columns.len() {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                format!("{} has more names than columns", alias.name),
            ));
        }
        for (at, column) in self.columns.iter_mut().enumerate() {
            column.relation = vec![normalized(&alias.name)];
            column.is_quoted = false;
            if let Some(renamed) = alias.columns.get(at) {
                column.name = normalized(&renamed.name);
            }
        }
        Ok(self)
    }
}

impl<'a> Context<'a> {
    fn of(input: &'a Records) -> Context<'a> {
        Context {
            input,
            steps: None,
            windows: &[],
        }
    }

    fn steps(&mut self, function: &str) -> Result<&mut Steps> {
        let misplaced = || {
            Error::new(
                code::GROUPING_ERROR,
                format!("{function} is not allowed in this clause"),
            )
        };
        self.steps.as_mut().ok_or_else(misplaced)
    }
}

/// The families among these columns that `relation` names. An empty `relation` names all.
fn families_of(columns: &[Named], relation: &[String]) -> Vec<Arc<Source>> {
    let named = columns.iter().filter(|column| column.relation.ends_with(relation));
    let mut families = Vec::from_iter(named.filter_map(|column| column.family.clone()));
    families.dedup_by(|a, b| a.is_family_of(b));
    families
}

fn project(plan: LogicalPlan, exprs: Vec<Expr>) -> Result<LogicalPlan> {
    Ok(LogicalPlan::Projection(Projection::try_new(exprs, Arc::new(plan))?))
}

/// Adds columns to those of a plan.
fn extend(plan: LogicalPlan, added: impl IntoIterator<Item = Expr>) -> Result<LogicalPlan> {
    let exprs = plan
        .schema()
        .columns()
        .into_iter()
        .map(Expr::Column)
        .chain(added)
        .collect();
    project(plan, exprs)
}

pub fn normalized(name: &Ident) -> String {
    if name.quote_style.is_some() {
        name.value.clone()
    } else {
        name.value.to_ascii_lowercase()
    }
}

fn name_parts(name: &ObjectName) -> Vec<String> {
    name.0
        .iter()
        .filter_map(|part| part.as_ident())
        .map(normalized)
        .collect()
}

/// Fails if the statement has any of these clauses.
fn refuse(clauses: &[(bool, &str)]) -> Result<()> {
    clauses
        .iter()
        .find(|(has, _)| *has)
        .map_or(Ok(()), |(_, name)| Err(Error::unsupported(name)))
}

fn unnested(mut expr: &ast::Expr) -> &ast::Expr {
    while let ast::Expr::Nested(inner) = expr {
        expr = inner;
    }
    expr
}
