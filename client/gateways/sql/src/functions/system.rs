//! What the catalog queries of tools call. Tidemark has no comments, defaults, indexes or owners, and a caller sees
//! only the relations that it may read.

use super::{Arguments, Entry, FIRST_OID, Function};
use crate::error::{Error, Result, code};
use crate::types::{DEFINITIONS, Value};
use datafusion::arrow::array::StringArray;
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use std::sync::Arc;

pub(super) const ALL: &[Entry] = &[
    ("format_type(oid, int4) text?", |a| {
        Ok(if a[0].is_null() {
            Value::Null
        } else {
            type_name(a[0].int()).into()
        })
    }),
    ("to_regtype(text) regtype", |a| Ok(type_oid(a[0].text()).into())),
    ("quote_ident(text) text", |a| Ok(quote_ident(a[0].text()).into())),
    ("parse_ident(text) text[]", parse_ident),
    ("pg_get_function_arguments(oid) text", |a| {
        Ok(function(&a[0]).map(Function::parameter_names).into())
    }),
    ("pg_get_function_result(oid) text", |a| {
        Ok(function(&a[0]).map(Function::result_name).into())
    }),
    ("pg_table_is_visible(oid) bool", yes),
    ("pg_type_is_visible(oid) bool", yes),
    ("pg_function_is_visible(oid) bool", yes),
    ("pg_collation_is_visible(oid) bool", yes),
    ("pg_is_other_temp_schema(oid) bool", no),
    ("pg_relation_is_publishable(oid) bool", no),
    ("pg_is_in_recovery() bool", no),
    ("pg_my_temp_schema() oid", |_| Ok(0.into())),
    ("pg_get_userbyid(oid) text", |_| Ok("tidemark".into())),
    ("pg_encoding_to_char(int4) text", |_| Ok("UTF8".into())),
    ("pg_client_encoding() text", |_| Ok("UTF8".into())),
    ("pg_advisory_unlock_all() text", |_| Ok("".into())),
    ("pg_get_expr(text, oid) text", null),
    ("pg_get_expr(text, oid, bool) text", null),
    ("pg_get_constraintdef(oid) text", null),
    ("pg_get_constraintdef(oid, bool) text", null),
    ("pg_get_indexdef(oid) text", null),
    ("pg_get_indexdef(oid, int4, bool) text", null),
    ("pg_get_partkeydef(oid) text", null),
    ("pg_get_serial_sequence(text, text) text", null),
    ("pg_get_viewdef(oid) text", null),
    ("pg_get_viewdef(oid, bool) text", null),
    ("pg_table_size(regclass) int8", null),
    ("pg_relation_size(regclass) int8", null),
    ("pg_total_relation_size(regclass) int8", null),
    ("pg_size_pretty(int8) text", null),
    ("obj_description(oid) text", null),
    ("obj_description(oid, text) text", null),
    ("col_description(oid, int4) text", null),
    ("shobj_description(oid, text) text", null),
    ("has_table_privilege(oid, text) bool", may_read),
    ("has_table_privilege(text, text) bool", may_read),
    ("has_table_privilege(text, oid, text) bool", may_read),
    ("has_table_privilege(text, text, text) bool", may_read),
    ("has_any_column_privilege(oid, text) bool", may_read),
    ("has_any_column_privilege(text, text) bool", may_read),
    ("has_any_column_privilege(text, text, text) bool", may_read),
    ("has_schema_privilege(oid, text) bool", may_read),
    ("has_schema_privilege(text, text) bool", may_read),
    ("has_schema_privilege(text, text, text) bool", may_read),
    ("has_database_privilege(text, text) bool", may_read),
];

fn yes(_: &Arguments) -> Result<Value> {
    Ok(true.into())
}

fn no(_: &Arguments) -> Result<Value> {
    Ok(false.into())
}

fn null(_: &Arguments) -> Result<Value> {
    Ok(Value::Null)
}

fn function(oid: &Value) -> Option<&'static Function> {
    super::ALL.get(usize::try_from(oid.int() - FIRST_OID).ok()?)
}

fn may_read(a: &Arguments) -> Result<Value> {
    let asked = a.values.last().map_or("", Value::text).to_lowercase();
    Ok(["select", "usage", "connect"]
        .iter()
        .any(|it| asked.contains(it))
        .into())
}

fn type_name(oid: i64) -> String {
    let mut names = DEFINITIONS
        .iter()
        .flat_map(|it| [(it.oid, it.sql_name, ""), (it.array_oid, it.sql_name, "[]")]);
    match names.find(|it| i64::from(it.0) == oid) {
        Some((_, name, suffix)) => format!("{name}{suffix}"),
        None if oid == 0 => "-".to_owned(),
        None => "???".to_owned(),
    }
}

fn type_oid(name: &str) -> Option<i64> {
    let name = name.trim_start_matches("pg_catalog.");
    let element = name.trim_end_matches("[]");
    let found = DEFINITIONS
        .iter()
        .find(|it| it.name == element || it.sql_name == element)?;
    Some(if element == name { found.oid } else { found.array_oid }.into())
}

/// PostgreSQL also quotes its other keywords.
fn quote_ident(name: &str) -> String {
    const KEYWORDS: [&str; 12] = [
        "row",
        "timestamp",
        "time",
        "interval",
        "user",
        "group",
        "order",
        "table",
        "from",
        "to",
        "end",
        "position",
    ];
    let is_word = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'));
    if is_word && !KEYWORDS.contains(&name) {
        return name.to_owned();
    }
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Splits a name such as `telemetry."M"` into its parts.
fn parse_ident(a: &Arguments) -> Result<Value> {
    let text = a[0].text();
    let invalid = || Error::new(code::INVALID_PARAMETER_VALUE, format!("{text:?} is not a valid name"));
    let mut parser = Parser::new(&PostgreSqlDialect {})
        .try_with_sql(text)
        .map_err(|_| invalid())?;
    let parts = parser.parse_multipart_identifier().map_err(|_| invalid())?;
    let names = parts.into_iter().map(|part| match part.quote_style {
        Some(_) => part.value,
        None => part.value.to_ascii_lowercase(),
    });
    Ok(Value::Array(Arc::new(StringArray::from_iter_values(names))))
}

/// `format`, with `%s`, `%I` and `%%`. All arguments are text.
pub fn format_template(a: &Arguments) -> Result<Value> {
    if a[0].is_null() {
        return Ok(Value::Null);
    }
    let invalid = |message: &str| Error::new(code::INVALID_PARAMETER_VALUE, message.to_owned());
    let mut values = a.values[1..].iter();
    let mut next_value = || values.next().ok_or_else(|| invalid("format has too few arguments"));
    let mut template = a[0].text().chars();
    let mut result = String::new();
    while let Some(character) = template.next() {
        if character != '%' {
            result.push(character);
            continue;
        }
        match template.next() {
            Some('%') => result.push('%'),
            Some('s') => {
                let value = next_value()?;
                result += if value.is_null() { "" } else { value.text() };
            }
            Some('I') => match next_value()? {
                Value::Null => return Err(invalid("format cannot write NULL as a name")),
                name => result += &quote_ident(name.text()),
            },
            _ => return Err(Error::unsupported("a specifier of format other than %s, %I and %%")),
        }
    }
    Ok(result.into())
}
