//! Gives columns of an existing family their types: for `AddColumns`, and for `AlterTable` (ADR 69).

use crate::command::CommandOutput;
use crate::families::TableFamilies;
use crate::families::record::FamilyRecord;
use crate::families::stamp::Stamp;
use crate::state::{CatalogState, Outcome};
use bytes::Bytes;
use tidemark_base::column_types::{AddedType, Claim, Encoding, Room};
use tidemark_base::limits::{QUALIFIER_BYTES_MAX, TYPE_OVERRIDES_BYTES_MAX, TYPE_OVERRIDES_MAX};
use tidemark_base::value::column_name;
use tidemark_base::{Error, FamilyId, Reason, Result, TableId, ValueType};

/// Applies `AddColumns`. The write that has caused it finds out by itself if the table or the family is gone.
pub(super) fn add(state: &mut CatalogState, id: TableId, family: FamilyId, columns: &[(Bytes, AddedType)]) -> Outcome {
    let output = CommandOutput::Table(id);
    let Some(table) = state.view.tables.get_mut(&id) else {
        return Outcome::unchanged(output);
    };
    let mut families = TableFamilies::of(table);
    if let Some(at) = families.live.iter().position(|live| live.settings.id == family) {
        let mut room = room(&families, at);
        let types = &mut families.live[at].settings.types;
        for (qualifier, seen) in columns.iter().filter(|(name, _)| name.len() <= QUALIFIER_BYTES_MAX) {
            let (column, known) = (types.column(qualifier), types.added.get(qualifier).copied());
            if !column.takes_any || (known.is_none() && !room.take(qualifier, Claim::Fleet)) {
                continue;
            }
            let seen = AddedType { changes: 0, ..*seen };
            let added = if column.is_open || column.is_inferred {
                known.map_or(seen, |known| known.merge(seen))
            } else {
                (known.unwrap_or(column.current.into())).also(seen.others.with(seen.value_type).iter())
            };
            types.added.insert(qualifier.clone(), added);
        }
    }
    let changed = families.store(table);
    Outcome { changed, output }
}

/// Sets the types of columns of the family at this position.
pub(super) fn set(families: &mut TableFamilies, at: usize, columns: &[(Bytes, AddedType)]) -> Result<()> {
    let mut room = room(families, at);
    let settings = &mut families.live[at].settings;
    for (qualifier, chosen) in columns {
        let refusal = |message: String, action: &str| {
            let object = format!("column {}", column_name(&settings.name, qualifier));
            Error::invalid(Reason::SchemaInvalid, message)
                .object(object)
                .action(action)
        };
        if chosen.encoding != Encoding::Plain && settings.types.initial(qualifier).initial != ValueType::Bytes {
            let message = format!("only an untyped column can be read as {chosen}");
            return Err(refusal(message, "use float64 or int64"));
        }
        let known = settings.types.added.get(qualifier);
        if qualifier.len() > QUALIFIER_BYTES_MAX || (known.is_none() && !room.take(qualifier, Claim::Operator)) {
            let message = format!(
                "types can be added to {TYPE_OVERRIDES_MAX} columns of a family, whose names have at most \
                 {TYPE_OVERRIDES_BYTES_MAX} bytes in the whole table"
            );
            return Err(refusal(
                message,
                "add a family of that type, and write the column to it",
            ));
        }
        // An equal type counts too, because it must beat a change that has not arrived yet (INV-53).
        let changes = known.map_or(0, |known| known.changes).saturating_add(1);
        let earlier = known
            .into_iter()
            .flat_map(|known| known.others.with(known.value_type).iter());
        let added = AddedType { changes, ..*chosen }.also(earlier);
        settings.types.added.insert(qualifier.clone(), added);
    }
    Ok(())
}

/// Removes automatic types. The new stamp keeps a merge with another region from bringing them back (INV-53).
pub(super) fn forget(family: &mut FamilyRecord, columns: &[Bytes], now: Stamp) -> Result<()> {
    let settings = &mut family.settings;
    for qualifier in columns {
        let is_chosen = settings
            .types
            .added
            .get(qualifier)
            .is_some_and(|added| added.changes > 0);
        if is_chosen || settings.types.overrides.contains_key(qualifier) {
            let name = column_name(&settings.name, qualifier);
            let message = format!("an operator has set the type of column {name}, and such a type cannot be removed");
            return Err(Error::invalid(Reason::SchemaInvalid, message).action("set another type instead"));
        }
        if settings.types.added.remove(qualifier).is_some() {
            family.stamps.forgot_types = now.above(family.stamps.forgot_types);
        }
    }
    Ok(())
}

fn room(families: &TableFamilies, at: usize) -> Room {
    let all = families.live.iter().map(|family| &family.settings.types);
    Room::of(&families.live[at].settings.types, all)
}
