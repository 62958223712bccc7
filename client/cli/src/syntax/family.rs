//! The column family syntax:
//! `NAME[:type=float64,type.QUALIFIER=string,ttl=30d,max-versions=3,compression=zstd,layout=series,block=1h]`,
//! and the switches `auto-types=true` and `default=true`.
//!
//! `ttl=none` and `max-versions=none` mean no limit, and `type.QUALIFIER=none` removes an automatic type.
//! A `,` or `=` in a qualifier is written `\x2c` or `\x3d`.

use crate::failure::{ExitStatus, Failure, Result};
use crate::syntax::bytes::unescape;
use crate::syntax::time::{duration, format_duration};
use std::collections::BTreeMap;
use tidemark_base::column_types::TypeSet;
use tidemark_base::escape::qualifier_in_setting;
use tidemark_client::{AddedType, Compression, Encoding, Family, FamilyChange, Layout, ValueType};

const COLUMN_TYPES: &str = "a column's type must be float64, int64, bool, string or bytes; \
                            in an untyped family also float32, int32, int16 or decimal";

/// Parses a family definition.
pub(crate) fn parse(text: &str) -> Result<Family> {
    let (mut family, columns) = parse_settings(text)?;
    let has_encodings = columns.values().any(|chosen| chosen.encoding != Encoding::Plain);
    for (qualifier, chosen) in columns {
        // Only an added type can be an encoding, or list other types.
        if has_encodings || chosen.others != TypeSet::default() {
            family.types.added.insert(qualifier.into(), chosen);
        } else {
            family.types.overrides.insert(qualifier.into(), chosen.value_type);
        }
    }
    Ok(family)
}

/// The family without the types of its columns, and those.
fn parse_settings(text: &str) -> Result<(Family, BTreeMap<Vec<u8>, AddedType>)> {
    let (name, settings) = text.split_once(':').unwrap_or((text, ""));
    let mut family = Family::new(name);
    let (mut block, mut columns) = (None, BTreeMap::new());
    tidemark_base::names::check_name("family", name).map_err(|e| Failure::usage(e.to_string()))?;
    for setting in settings.split(',').filter(|s| !s.is_empty()) {
        let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
        let value_type = || {
            let parsed = value.parse::<ValueType>();
            parsed.map_err(|_| invalid(text, "a type must be float64, int64, bool, string or bytes"))
        };
        if let Some(qualifier) = key.strip_prefix("type.") {
            let chosen: AddedType = value.parse().map_err(|_| invalid(text, COLUMN_TYPES))?;
            if columns.insert(unescape(qualifier)?, chosen).is_some() {
                return Err(invalid(text, &format!("{key} is given twice")));
            }
            continue;
        }
        let switch = || {
            value
                .parse()
                .map_err(|_| invalid(text, &format!("{key} must be true or false")))
        };
        match key {
            "auto-types" => family.types.is_automatic = switch()?,
            "default" => family.types.is_default_family = switch()?,
            "type" => family.types.default = value_type()?,
            "ttl" if value == "none" => family.ttl = None,
            "max-versions" if value == "none" => family.max_versions = None,
            "ttl" => family.ttl = Some(duration(value)?),
            "max-versions" => match value.parse() {
                Ok(versions) if versions > 0 => family.max_versions = Some(versions),
                _ => return Err(invalid(text, "max-versions must be a positive integer or none")),
            },
            "compression" => {
                family.compression = match value {
                    "lz4" => Compression::Lz4,
                    "zstd" => Compression::Zstd,
                    "none" => Compression::None,
                    _ => return Err(invalid(text, "compression must be lz4, zstd or none")),
                }
            }
            "layout" => {
                family.layout = match value {
                    "cells" => Some(Layout::Cells),
                    "series" => Some(Layout::Series { block: None }),
                    _ => return Err(invalid(text, "layout must be cells or series")),
                }
            }
            "block" => block = Some(duration(value)?),
            _ => {
                let expected = "unknown setting; use type, type.NAME, auto-types, default, ttl, max-versions, \
                                compression, layout or block";
                return Err(invalid(text, expected));
            }
        }
    }
    match family.layout {
        _ if block.is_none() => {}
        Some(Layout::Cells) => return Err(invalid(text, "block requires layout=series")),
        _ => family.layout = Some(Layout::Series { block }),
    }
    Ok((family, columns))
}

/// The name of the family that a change is for. Fails if the change is malformed.
pub(crate) fn name_of_change(text: &str) -> Result<String> {
    let (family, _) = parse_settings(&without_forgotten_types(text, &mut Vec::new())?)?;
    Ok(family.name)
}

/// The text without its settings `type.QUALIFIER=none`, whose qualifiers are added to `forgotten`.
fn without_forgotten_types(text: &str, forgotten: &mut Vec<Vec<u8>>) -> Result<String> {
    let Some((name, settings)) = text.split_once(':') else {
        return Ok(text.to_owned());
    };
    let mut others = Vec::new();
    for setting in settings.split(',') {
        match setting
            .strip_prefix("type.")
            .and_then(|rest| rest.strip_suffix("=none"))
        {
            Some(qualifier) => forgotten.push(unescape(qualifier)?),
            None => others.push(setting),
        }
    }
    Ok(format!("{name}:{}", others.join(",")))
}

/// Parses a change of `current`, which keeps the settings that `text` omits. It may repeat the type and the layout.
pub(crate) fn parse_change(text: &str, current: &Family) -> Result<FamilyChange> {
    let mut forgotten = Vec::new();
    let (given, columns) = parse_settings(&without_forgotten_types(text, &mut forgotten)?)?;
    let settings = text.split_once(':').map_or("", |(_, settings)| settings);
    let names = |key: &str| {
        settings
            .split(',')
            .any(|setting| setting.split('=').next() == Some(key))
    };
    let fixed = |what: &str| {
        let message = format!("{what} of family {} cannot change: {}", current.name, format(current));
        Failure::new(ExitStatus::Rejected, message).hint("omit that setting, or add another family and write to it")
    };
    if names("type") && given.types.default != current.types.default {
        return Err(fixed("the type"));
    }
    match (given.layout, current.layout) {
        (None, _) | (Some(Layout::Series { block: None }), Some(Layout::Series { .. })) => {}
        (Some(layout), current) if layout == current.unwrap_or(Layout::Cells) => {}
        _ => return Err(fixed("the layout")),
    }
    let mut change = FamilyChange::new(&given.name)
        .compression(names("compression").then_some(given.compression))
        .auto_types(names("auto-types").then_some(given.types.is_automatic))
        .default_family(names("default").then_some(given.types.is_default_family))
        .column_types(columns);
    change.forget_types = forgotten;
    change.ttl = names("ttl").then_some(given.ttl);
    change.max_versions = names("max-versions").then_some(given.max_versions);
    if change == FamilyChange::new(&current.name) {
        Err(
            Failure::usage(format!("--set-family {text} names no setting that can change")).hint(
                "give ttl, max-versions, compression, type.NAME, auto-types or default; ttl=none removes the TTL",
            ),
        )
    } else {
        Ok(change)
    }
}

/// Formats a family in the syntax that [`parse`] parses.
pub(crate) fn format(family: &Family) -> String {
    let mut settings = Vec::new();
    if family.types.default != ValueType::Bytes {
        settings.push(format!("type={}", family.types.default));
    }
    let switches = [
        ("auto-types", family.types.is_automatic),
        ("default", family.types.is_default_family),
    ];
    settings.extend(
        switches
            .iter()
            .filter(|(_, is_on)| *is_on)
            .map(|(name, _)| format!("{name}=true")),
    );
    for (qualifier, value_type) in family.types.declared() {
        let added = family.types.added.get(qualifier).copied();
        let mut shown = added.unwrap_or(value_type.into());
        shown.others = family.types.column(qualifier).other_types().collect();
        if value_type != family.types.default || shown.others != TypeSet::default() {
            let qualifier = qualifier_in_setting(qualifier);
            settings.push(format!("type.{qualifier}={shown}"));
        }
    }
    if let Some(ttl) = family.ttl {
        settings.push(format!("ttl={}", format_duration(ttl)));
    }
    if let Some(versions) = family.max_versions {
        settings.push(format!("max-versions={versions}"));
    }
    if family.compression != Compression::default() {
        settings.push(format!("compression={}", family.compression.name()));
    }
    match family.layout {
        Some(Layout::Series { block }) => {
            settings.push("layout=series".to_owned());
            settings.extend(block.map(|block| format!("block={}", format_duration(block))));
        }
        // For other types it goes without saying.
        Some(Layout::Cells) if matches!(family.types.default, ValueType::Float64 | ValueType::Int64) => {
            settings.push("layout=cells".to_owned());
        }
        _ => {}
    }
    if settings.is_empty() {
        family.name.clone()
    } else {
        format!("{}:{}", family.name, settings.join(","))
    }
}

fn invalid(text: &str, why: &str) -> Failure {
    Failure::usage(format!("family {text:?}: {why}"))
        .hint("for example: --family m:type=float64,type.status=string,ttl=30d")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_change_names_only_the_given_settings() {
        let current = parse("m:type=int64,type.s=string,ttl=1d,layout=series,block=1h").unwrap();
        let change = parse_change("m:ttl=none,type=int64,type.s=string,layout=series", &current).unwrap();
        assert_eq!(
            (change.ttl, change.max_versions, change.compression),
            (Some(None), None, None)
        );
        let change = parse_change("m:max-versions=2,compression=lz4", &current).unwrap();
        assert_eq!(
            (change.ttl, change.max_versions, change.compression),
            (None, Some(Some(2)), Some(Compression::Lz4))
        );
        assert!(parse_change("m:type.s=int64,auto-types=true", &current).is_ok());
        for bad in ["type=bytes", "auto-types=1", "layout=cells", "layout=series,block=2h"] {
            assert!(parse_change(&format!("m:ttl=2d,{bad}"), &current).is_err(), "{bad}");
        }
        assert!(parse_change("m", &current).is_err());
    }

    #[test]
    fn families_are_parsed_and_shown_alike() {
        let full = parse("m:ttl=30d,max-versions=3,compression=zstd").unwrap();
        assert_eq!(full.ttl, Some(Duration::from_secs(30 * 86_400)));
        assert_eq!((full.max_versions, full.compression), (Some(3), Compression::Zstd));
        for text in [
            "m",
            "m:max-versions=1",
            "m:ttl=90s",
            "m:ttl=1h30m,compression=none",
            "m:layout=series",
            "m:type=int64,layout=cells",
            "m:type=float64,block=6h",
            "m:type=float64,type.co2=float64+string",
            "m:type.level=float32+bytes,type.starts=int64",
            "m:type=float64,type.status=string,type.a\\x2cb\\x3d:c=bytes",
            "m:ttl=30d,layout=series,block=6h",
        ] {
            let parsed = parse(text).unwrap();
            assert_eq!(
                parse(&format(&parsed)).unwrap(),
                parsed,
                "{text} shown as {}",
                format(&parsed)
            );
        }
        for bad in [
            "",
            "1m",
            "m:ttl=30",
            "m:max-versions=0",
            "m:compression=gzip",
            "m:color=red",
            "m:type=float",
            "m:type.a=bool,type.a=int64",
            "m:layout=rows",
            "m:layout=cells,block=1h",
            "a b",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
