//! SenML (RFC 8428), whose base fields apply to all later records of a pack.

use super::document::{Document, Kind};
use crate::error::{Result, excerpt, invalid};
use crate::time::seconds_as_nanos;
use serde_json::Value;

/// A time below 2^28 seconds is relative to the present (section 4.5.3).
const RELATIVE_NANOS_MAX: i128 = (1 << 28) * 1_000_000_000;
/// The base fields are repeated in every record.
const BASE_BYTES_MAX: usize = 1_024;

const BASE_FIELDS: [&str; 7] = ["bn", "bt", "bu", "bv", "bs", "bver", "bct"];
/// The units that a column's name leaves out: one of SenML's registry for each quantity. A value in another unit, such
/// as `K` or `kWh`, must not share that column (INV-184). `F` is not here, because senders use it for Fahrenheit.
const USUAL_UNITS: &str = "m kg s A cd mol Hz rad sr N Pa J W C V Ohm S Wb T H Cel lm lx Bq Gy Sv kat m2 m3 m/s m/s2 \
    m3/s W/m2 cd/m2 bit bit/s lat lon pH dB dBW Bspl count / % %RH %EL EL 1/s beat/min beats \
    S/m VA VAs var vars J/m kg/m3";

/// The base fields that are in effect.
#[derive(Debug, Default)]
pub(super) struct Pack {
    name: String,
    unit: String,
    nanos: i128,
    value: Option<String>,
    sum: Option<String>,
}

impl Pack {
    /// Resolves the next record into `{"bn": …, "t": seconds, "values": {name: value}}`, or `None` if it has only base
    /// fields. A base name that starts with a slash is `path` instead of `bn`.
    /// `now_micros` is the time that relative times refer to.
    pub(super) fn resolve(&mut self, record: &Document<'_>, now_micros: Option<i64>) -> Result<Option<String>> {
        let text = |name: &str| record.member(0, name).map(|id| record[id].text.to_string());
        let nanos = |name: &str| {
            let parse =
                |text: String| seconds_as_nanos(&text).ok_or_else(|| invalid(format!("{name} is not a number")));
            text(name).map(parse).transpose()
        };
        // Later records must not get the base name or the base time of earlier ones if this record is rejected.
        self.name = text("bn").unwrap_or(std::mem::take(&mut self.name));
        self.unit = text("bu").unwrap_or(std::mem::take(&mut self.unit));
        (self.value, self.sum) = (text("bv").or(self.value.take()), text("bs").or(self.sum.take()));
        self.nanos = nanos("bt").unwrap_or(Some(i64::MIN.into())).unwrap_or(self.nanos);
        let bases = [
            Some(&self.name),
            Some(&self.unit),
            self.value.as_ref(),
            self.sum.as_ref(),
        ];
        if bases.iter().flatten().any(|base| base.len() > BASE_BYTES_MAX) || self.nanos == i64::MIN.into() {
            return Err(invalid("a base field is too long, or bt is not a number"));
        }
        if let Some(id) = record.children(0).find(|id| record[*id].name.ends_with('_')) {
            return Err(invalid(format!(
                "the mandatory field {} is not known",
                excerpt(&record[id].name)
            )));
        }
        let name = column_name(text("n"), text("u").as_deref().unwrap_or(&self.unit));
        let mut values = Vec::new();
        for field in ["v", "vs", "vb", "vd", "s"] {
            let Some(node) = record.member(0, field).map(|id| &record[id]) else {
                continue;
            };
            let value = match (field, node.kind) {
                ("v", Kind::Plain) => add(&node.text, self.value.as_deref())?,
                ("s", Kind::Plain) => add(&node.text, self.sum.as_deref())?,
                ("vs" | "vd", Kind::String) => Value::from(&*node.text).to_string(),
                ("vb", Kind::Plain) => node.text.to_string(),
                _ => return Err(invalid(format!("the field {field} has the wrong type"))),
            };
            let name = if field == "s" {
                format!("{name}.sum")
            } else {
                name.clone()
            };
            values.push(format!("{}:{value}", Value::from(name)));
        }
        if values.is_empty() {
            let is_base = |id: usize| BASE_FIELDS.contains(&&*record[id].name);
            return if record[0].kind == Kind::Object && record.children(0).all(is_base) {
                Ok(None)
            } else {
                Err(invalid("the SenML record has no value in v, vs, vb, vd or s"))
            };
        }
        let time = match (self.nanos + nanos("t")?.unwrap_or(0), now_micros) {
            (absolute @ RELATIVE_NANOS_MAX.., _) => absolute,
            (relative, Some(now)) => (i128::from(now) * 1_000 + relative).max(0),
            (_, None) => {
                let error = invalid("the record's time is relative to the present");
                return Err(error.flags(&["--record-time"]));
            }
        };
        // A final separator stays, because `a:` and `a/` start different names.
        let base = Some(self.name.as_str()).filter(|name| !name.is_empty());
        let member = if self.name.starts_with('/') { "path" } else { "bn" };
        let (seconds, nanos, values) = (time / 1_000_000_000, time % 1_000_000_000, values.join(","));
        let base = Value::from(base);
        Ok(Some(format!(
            r#"{{"{member}":{base},"t":{seconds}.{nanos:09},"values":{{{values}}}}}"#
        )))
    }
}

/// The name, with the unit unless that is the usual one. A record without a name has only the unit.
fn column_name(name: Option<String>, unit: &str) -> String {
    match name.filter(|name| !name.is_empty()) {
        Some(name) if unit.is_empty() || USUAL_UNITS.split(' ').any(|usual| usual == unit) => name,
        Some(name) => format!("{name}.{unit}"),
        None if unit.is_empty() => "value".to_owned(),
        None => unit.to_owned(),
    }
}

fn add(number: &str, base: Option<&str>) -> Result<String> {
    let Some(base) = base else { return Ok(number.to_owned()) };
    if let (Ok(a), Ok(b)) = (number.parse::<i64>(), base.parse::<i64>()) {
        return Ok((i128::from(a) + i128::from(b)).to_string());
    }
    let sum = number
        .parse::<f64>()
        .ok()
        .zip(base.parse::<f64>().ok())
        .map(|(a, b)| a + b);
    let sum = sum.filter(|sum| sum.is_finite());
    sum.map(|sum| format!("{sum:?}"))
        .ok_or_else(|| invalid("the value or its base is not a number"))
}
