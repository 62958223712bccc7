//! Queries of `pg_catalog` and `information_schema`, with which clients list relations and columns.
//!
//! The library makes them work with rewrites that change their meaning: it turns some subqueries into NULL, for
//! example. So a statement that reads one of Tidemark's relations never goes through them.

use super::DATABASE;
use crate::error::Result;
use datafusion::execution::SessionState;
use datafusion::prelude::SessionContext;
use datafusion::sql::sqlparser::ast::{Expr, Statement, TableFactor, Visit, Visitor};
use datafusion_pg_catalog::pg_catalog::context::EmptyContextProvider;
use datafusion_pg_catalog::setup_pg_catalog;
use datafusion_pg_catalog::sql::PostgresCompatibilityParser;
use std::ops::ControlFlow;
use std::sync::LazyLock;

static PARSER: LazyLock<PostgresCompatibilityParser> = LazyLock::new(PostgresCompatibilityParser::new);

pub(super) const SCHEMAS: [&str; 2] = ["pg_catalog", "information_schema"];

/// What a statement reads.
#[derive(Default)]
struct Reads {
    system: bool,
    others: bool,
}

/// Whether the statement uses system relations or functions, and no other relations.
pub(super) fn is_catalog_query(statement: &Statement) -> bool {
    let mut reads = Reads::default();
    let _ = statement.visit(&mut reads);
    reads.system && !reads.others
}

/// Rewrites a catalog query. `text` contains it.
pub(super) fn adapt(text: &str, statement: Statement) -> Result<Statement> {
    // The library recognizes some queries by their tokens.
    Ok(match <[Statement; 1]>::try_from(PARSER.parse(text)?) {
        Ok([only]) => only,
        Err(_) => PARSER.rewrite(statement),
    })
}

/// Adds the system's relations and functions.
pub(super) fn extend(mut state: SessionState) -> Result<SessionState> {
    state.config_mut().options_mut().catalog.information_schema = true;
    let context = SessionContext::new_with_state(state);
    setup_pg_catalog(&context, DATABASE, EmptyContextProvider).map_err(|error| *error)?;
    Ok(context.state())
}

impl Visitor for Reads {
    type Break = ();

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        if let TableFactor::Table { name, args, .. } = factor {
            let name = name.to_string().replace('"', "").to_lowercase();
            let is_system = name
                .rsplit('.')
                .nth(1)
                .map_or(name.starts_with("pg_"), |schema| SCHEMAS.contains(&schema));
            self.system |= is_system;
            self.others |= !is_system && args.is_none();
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        if let Some((name, _)) = super::syntax::call(expr) {
            self.system |= name.starts_with("pg_") || name.ends_with("user") || name == "current_database";
        }
        ControlFlow::Continue(())
    }
}
