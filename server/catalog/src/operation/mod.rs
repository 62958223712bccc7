//! One file per catalog command. Each `apply` validates first, so a rejected command changes nothing.

pub(crate) mod alter_table;
pub(crate) mod bootstrap;
pub(crate) mod change_access;
pub(crate) mod change_node;
pub(crate) mod change_ownership;
mod change_protection;
pub(crate) mod change_tablet;
mod columns;
pub(crate) mod create_table;
mod dispatch;
pub(crate) mod drop_table;
pub(crate) mod family;
mod hold_history;
pub(crate) mod merge_families;
pub(crate) mod put_peer;
pub(crate) mod record_backup;
mod recover;
pub(crate) mod register_node;
pub(crate) mod relocate;
pub(crate) mod remove_peer;
mod rename_table;
mod save_bookmark;
pub(crate) mod set_link;
pub(crate) mod sync_round;
mod version;

#[cfg(test)]
mod tests;
