//! # tidemark-node: the `tidemarkd` binary
//!
//! Settings, wiring, start and stop. It knows every layer and decides nothing that a layer could decide.
//!
//! | module | what |
//! |---|---|
//! | [`args`], [`settings`], [`config_page`] | what was typed, checked, shown |
//! | [`env`] | what a node takes from outside: clock, entropy, network, storage |
//! | [`identity`] | whose data directory it is, and that one process at a time has it |
//! | [`serve`] | building the layers and taking them down |
//! | [`tablets`] | making this node's tablets agree with the catalog |
//! | [`liveness`], `clocks` | neighbours: leaders, whose clock is right, returning leaderships |
//! | `open_files` | the limit on open files |
//! | [`maintenance`], [`disk`], [`report`] | slow loops, the disk guard, what the node says of itself |
//!
//! When you add a setting: its section in [`settings`], docs/operations/settings.md, and where it is used in [`serve`].

pub mod config;
pub mod env;
pub mod health;
pub mod identity;
pub mod logging;
mod open_files;
pub mod serve;
pub mod settings;
pub mod tablets;
