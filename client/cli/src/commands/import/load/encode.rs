//! Turns a record into row mutations.

use super::collisions::Fingerprint;
use super::progress::{Loss, Outcome};
use crate::commands::import::source::Source;
use tidemark_base::limits::{ROW_MUTATION_BYTES_MAX, ROW_MUTATIONS_MAX};
use tidemark_client::{RowMutation, Timestamp};
use tidemark_mapping::record::{Notation, Record};
use tidemark_mapping::schema::Schema;

/// A record's mutations, and the fingerprints of their cells. It is reused from record to record.
#[derive(Default)]
pub(super) struct Encoded {
    pub(super) mutations: Vec<RowMutation>,
    pub(super) fingerprints: Vec<Fingerprint>,
}

impl Encoded {
    /// Encodes the valid readings, and accounts for the others in `outcome`.
    ///
    /// The server accepts or rejects a mutation as a whole. Types and sizes are checked here, and what remains (a TTL,
    /// a timestamp in the future) applies to all cells of a family at one time. So a mutation never spans families,
    /// and a rejected cell does not take valid ones with it.
    pub(super) fn encode(&mut self, record: &Record, source: &Source, schema: &Schema, outcome: &mut Outcome) {
        let seed = Fingerprint::seed(&record.row, source.repeatable_time(record));
        let mut current: Option<(&str, RowMutation)> = None;
        for reading in record.readings() {
            let is_exported = record.is_exported || matches!(reading.notation, Notation::Exported { .. });
            let cell = if is_exported {
                schema.exported_cell(&reading, source.numbers())
            } else {
                schema.cell(&reading, source.numbers())
            };
            let cell = match cell {
                Ok(Some(cell)) => cell,
                Ok(None) => {
                    outcome.missing += 1;
                    continue;
                }
                Err(error) => {
                    outcome.losses.push(Loss {
                        noun: "cell",
                        count: 1,
                        cause: "with a value or name that does not fit the table".to_owned(),
                        failure: source.locate(error, record.line),
                    });
                    continue;
                }
            };
            self.fingerprints.push(Fingerprint::new(seed, &cell));
            let mutation = match current.take() {
                Some((family, mutation)) if family == cell.family && has_room(&mutation) => mutation,
                Some((_, full)) => {
                    self.mutations.push(full);
                    RowMutation::new(&record.row)
                }
                None => RowMutation::with_capacity(&record.row, record.readings().len(), record.size_hint()),
            };
            let mut mutation = mutation.put(
                cell.family,
                cell.qualifier,
                Timestamp::from_micros(record.time.micros),
                cell.value,
            );
            if is_exported {
                mutation = mutation.allow_former_types();
            }
            current = Some((cell.family, mutation));
        }
        self.mutations.extend(current.map(|(_, mutation)| mutation));
    }
}

/// Whether a cell of any valid size can be added.
fn has_room(mutation: &RowMutation) -> bool {
    mutation.len() < ROW_MUTATIONS_MAX && mutation.bytes_len() < ROW_MUTATION_BYTES_MAX / 4
}
