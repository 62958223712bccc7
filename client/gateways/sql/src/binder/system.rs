//! `pg_catalog` and `information_schema`. system.sql defines them, in terms of five relations that are built here.

use super::{Binder, Missing, Named, Records, Typed, name_parts, normalized, project};
use crate::error::{Error, Result, code};
use crate::functions;
use crate::types::{DEFINITIONS, Type, Value};
use datafusion::arrow::array::RecordBatch;
use datafusion::catalog::MemTable;
use datafusion::common::Column;
use datafusion::logical_expr::{Case, Expr, LogicalPlanBuilder, lit};
use datafusion::sql::sqlparser::ast::{self, Statement, TableObject};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock};

pub const SCHEMAS: [&str; 2] = ["pg_catalog", "information_schema"];

/// Lower numbers are those of PostgreSQL's own objects.
const OID_MIN: i64 = 1 << 30;
const PG_CATALOG_OID: i64 = 11;

static STATEMENTS: LazyLock<Vec<Statement>> =
    LazyLock::new(|| Parser::parse_sql(&PostgreSqlDialect {}, include_str!("system.sql")).expect("the catalog parses"));

/// The relations that the caller may read.
pub struct Listing {
    relations: Vec<Listed>,
    has_columns: bool,
    /// The OIDs, keyed by `TABLE` and by `TABLE.RELATION`.
    oids: BTreeMap<String, i64>,
}

pub struct Listed {
    pub table: String,
    pub name: String,
    /// Each name and type, and whether it can be NULL.
    pub columns: Vec<(String, Type, bool)>,
}

impl Listing {
    pub fn new(relations: Vec<Listed>, has_columns: bool) -> Listing {
        let (mut oids, mut taken) = (BTreeMap::new(), std::collections::HashSet::new());
        for name in relations.iter().flat_map(|it| [it.table.clone(), it.full_name()]) {
            // A hash, because tools use on one connection what they have read on another.
            oids.entry(name).or_insert_with_key(|name| {
                let mut hasher = DefaultHasher::new();
                name.hash(&mut hasher);
                let mut oid = OID_MIN + (hasher.finish() >> 35) as i64;
                while !taken.insert(oid) {
                    oid += 1;
                }
                oid
            });
        }
        Listing {
            relations,
            has_columns,
            oids,
        }
    }
}

impl Listed {
    fn full_name(&self) -> String {
        format!("{}.{}", self.table, self.name)
    }
}

impl<'a> Binder<'a> {
    pub(super) fn system_relation(&mut self, schema: &str, name: &str) -> Result<Option<Records>> {
        if let Some(records) = self.base_relation(name)? {
            return Ok(Some(records));
        }
        let is_named = |other: &ast::ObjectName| match &name_parts(other)[..] {
            [own] => own == name && own.starts_with("pg_") == (schema == SCHEMAS[0]),
            _ => false,
        };
        let (mut definitions, mut insert) = (None, None);
        for statement in STATEMENTS.iter() {
            match statement {
                Statement::CreateTable(table) if is_named(&table.name) => definitions = Some(&table.columns),
                Statement::Insert(it) if matches!(&it.table, TableObject::TableName(name) if is_named(name)) => {
                    insert = Some(it)
                }
                _ => {}
            }
        }
        let Some(definitions) = definitions else {
            return Ok(None);
        };
        let source = match insert.and_then(|it| it.source.as_ref()) {
            Some(query) => self.in_isolation(query)?,
            None => Records {
                is_empty: true,
                ..Records::new(LogicalPlanBuilder::empty(false).build()?, Vec::new())
            },
        };
        let (mut exprs, mut columns) = (Vec::new(), Vec::new());
        for definition in definitions {
            let name = normalized(&definition.name);
            let null = self.cast(Typed::constant(Value::Null, Type::Unknown)?, &definition.data_type)?;
            let value = match (source.columns.iter().find(|it| it.name == name), null.of) {
                (Some(given), of) => self.convert(given.value(), of)?,
                (None, Type::Bool) => Typed::constant(false, Type::Bool)?,
                (None, of) if schema == SCHEMAS[0] && (of.is_integer() || of.is_oid()) => Typed::constant(0, of)?,
                (None, _) => null,
            };
            let column = self.fresh(&name);
            exprs.push(value.expr.alias(&column));
            columns.push(Named::new(name, Column::from_name(column), value.of));
        }
        Ok(Some(Records {
            is_empty: source.is_empty,
            ..Records::new(project(source.plan, exprs)?, columns)
        }))
    }

    /// Binds a query that sees none of the statement's names.
    fn in_isolation(&mut self, query: &ast::Query) -> Result<Records> {
        let ctes = std::mem::take(&mut self.ctes);
        let outer = std::mem::take(&mut self.outer);
        let records = self.query(query);
        self.ctes = ctes;
        self.outer = outer;
        records
    }

    fn listing(&mut self, with_columns: bool) -> Result<&'a Listing> {
        let listing = self.known.listing.as_ref().filter(|it| it.has_columns || !with_columns);
        listing.ok_or_else(|| {
            self.missing = Some(Missing::Listing { with_columns });
            Error::new(code::INTERNAL_ERROR, "the relations have not been listed")
        })
    }

    fn base_relation(&mut self, name: &str) -> Result<Option<Records>> {
        let (header, rows): (&str, Vec<Vec<Value>>) = match name {
            "pg_tidemark_relations" => {
                let Listing { relations, oids, .. } = self.listing(false)?;
                let row = |it: &Listed| {
                    vec![
                        oids[&it.full_name()].into(),
                        oids[&it.table].into(),
                        (*it.table).into(),
                        (*it.name).into(),
                    ]
                };
                (
                    "oid oid, schema_oid oid, schema text, name text",
                    relations.iter().map(row).collect(),
                )
            }
            "pg_tidemark_columns" => {
                let (listing, mut rows) = (self.listing(true)?, Vec::new());
                for relation in &listing.relations {
                    for (number, (name, of, is_nullable)) in (1..).zip(&relation.columns) {
                        let oids = [listing.oids[&relation.full_name()], of.oid().into()];
                        rows.push(vec![
                            oids[0].into(),
                            Value::Int(number),
                            (**name).into(),
                            oids[1].into(),
                            Value::Int(of.definition().bytes.into()),
                            (*is_nullable).into(),
                        ]);
                    }
                }
                (
                    "relation oid, number int2, name text, type oid, bytes int2, is_nullable bool",
                    rows,
                )
            }
            "pg_tidemark_types" => (
                "oid oid, name text, sql_name text, array_oid oid, bytes int2, category text",
                type_rows(),
            ),
            "pg_tidemark_functions" => ("oid oid, name text, result text", function_rows()),
            "pg_tidemark_settings" => (
                "name text, setting text",
                self.settings
                    .all()
                    .map(|(name, value)| vec![name.into(), value.into()])
                    .collect(),
            ),
            _ => return Ok(None),
        };
        let header = header
            .split(", ")
            .filter_map(|it| it.split_once(' '))
            .filter_map(|(name, of)| Some((name, Type::named(of)?)));
        let arrays = header.clone().enumerate().map(|(at, (name, of))| {
            Ok((
                name,
                Value::collect(&Vec::from_iter(rows.iter().map(|row| row[at].clone())), of)?,
                true,
            ))
        });
        let batch = RecordBatch::try_from_iter_with_nullable(arrays.collect::<Result<Vec<_>>>()?)?;
        let mut records = self.scan(name, Arc::new(MemTable::try_new(batch.schema(), vec![vec![batch]])?))?;
        records
            .columns
            .iter_mut()
            .zip(header)
            .for_each(|(column, (_, of))| column.of = of);
        Ok(Some(records))
    }

    /// The names of a kind of object, and their numbers.
    fn objects(&mut self, of: Type) -> Result<Vec<(String, i64)>> {
        if of == Type::RegProc {
            return Ok(receive_functions().chain([("-".to_owned(), 0)]).collect());
        }
        let listing = self.listing(false)?;
        let listed = listing
            .oids
            .iter()
            .filter(|(name, _)| name.contains('.') == (of == Type::RegClass));
        let own = (of == Type::RegNamespace).then(|| (SCHEMAS[0].to_owned(), PG_CATALOG_OID));
        Ok(listed.map(|(name, oid)| (name.clone(), *oid)).chain(own).collect())
    }

    /// `'telemetry.m'::regclass`. An unknown name is NULL.
    pub(super) fn oid_of(&mut self, name: Typed, of: Type) -> Result<Typed> {
        match name.as_constant() {
            Some(Value::Null) => return Typed::constant(Value::Null, of),
            Some(Value::Text(text)) if text.parse::<u32>().is_ok() => {
                return Ok(Typed {
                    of,
                    ..self.convert(name, Type::Oid)?
                });
            }
            _ if of == Type::RegType => return self.call("to_regtype", vec![name]),
            _ => {}
        }
        let name = self.call(
            "translate",
            vec![
                name,
                Typed::constant("\"", Type::Text)?,
                Typed::constant("", Type::Text)?,
            ],
        )?;
        let (mut pairs, prefixes) = (Vec::new(), [self.settings.default_table(), SCHEMAS[0]]);
        for (own, oid) in self.objects(of)? {
            pairs.extend(
                own.strip_prefix(&format!("{}.", prefixes[0]))
                    .map(|short| (lit(short), lit(oid))),
            );
            pairs.extend((of == Type::RegProc).then(|| (lit(format!("{}.{own}", prefixes[1])), lit(oid))));
            pairs.push((lit(own), lit(oid)));
        }
        look_up(name.expr, pairs, Typed::constant(Value::Null, of)?)
    }

    pub(super) fn name_of(&mut self, oid: Typed) -> Result<Typed> {
        if oid.of == Type::RegType {
            return self.call("format_type", vec![oid, Typed::constant(Value::Null, Type::Int4)?]);
        }
        let pairs = self
            .objects(oid.of)?
            .into_iter()
            .map(|(name, oid)| (lit(oid), lit(name)))
            .collect();
        let digits = self.convert(Typed::new(oid.expr.clone(), Type::Oid), Type::Text)?;
        look_up(oid.expr, pairs, digits)
    }
}

fn look_up(key: Expr, pairs: Vec<(Expr, Expr)>, otherwise: Typed) -> Result<Typed> {
    if pairs.is_empty() {
        return Ok(otherwise);
    }
    let pairs = pairs
        .into_iter()
        .map(|(when, then)| (when.into(), then.into()))
        .collect();
    Ok(Typed::new(
        Expr::Case(Case::new(Some(key.into()), pairs, Some(otherwise.expr.into()))),
        otherwise.of,
    ))
}

fn type_rows() -> Vec<Vec<Value>> {
    let rows = DEFINITIONS.iter().map(|it| {
        let [oid, array_oid, bytes] = [it.oid.into(), it.array_oid.into(), it.bytes.into()].map(Value::Int);
        vec![
            oid,
            it.name.into(),
            it.sql_name.into(),
            array_oid,
            bytes,
            it.category.to_string().into(),
        ]
    });
    rows.collect()
}

/// Drivers recognize a type by the name of the function that reads its binary form. Each has its type's number, and
/// that of arrays has 1.
fn receive_functions() -> impl Iterator<Item = (String, i64)> {
    let of_types = DEFINITIONS.iter().map(|it| {
        let has_underscore = matches!(it.category, 'D' | 'T') || matches!(it.of, Type::NUMERIC | Type::Json);
        (
            format!("{}{}recv", it.name, if has_underscore { "_" } else { "" }),
            it.oid.into(),
        )
    });
    of_types.chain([("array_recv".to_owned(), 1), ("array_in".to_owned(), 2)])
}

fn function_rows() -> Vec<Vec<Value>> {
    let own = (functions::FIRST_OID..)
        .zip(functions::ALL.iter())
        .map(|(oid, it)| vec![oid.into(), it.name.into(), it.result_name().into()]);
    own.chain(receive_functions().map(|(name, oid)| vec![oid.into(), name.into(), Value::Null]))
        .collect()
}
