//! The `tidemarkd` server: settings, wiring, startup and shutdown.
//!
//! This crate depends on every layer and connects them. Cluster-level decisions (clock trust, leader balancing, replica
//! reconciliation, schema delivery) belong to `tidemark-control`.
//!
//! | module | responsibility |
//! |---|---|
//! | [`config`], [`settings`] | the command line; loading and validating settings |
//! | [`serve`] | the node's lifecycle |
//! | `shared_deps`, `layers`, `wiring` | what the layers share; constructing them; spawning their tasks |
//! | [`mod@env`] | external dependencies: clock, randomness, network, storage |
//! | [`identity`] | the data directory's lock and identity file |
//! | `saved_generation`, `saved_time` | the files that reveal a rollback of the directory, and a step of the clock |
//! | `join`, `registration` | obtaining an ID at the first start; registering in the catalog at every start |
//! | `tablets` | routing to tablet leaders; periodic maintenance loops |
//! | [`memory`] | dividing `node.memory`; flushes, write throttling and the sizes of the caches |
//! | [`health`] | free disk space, readiness, metrics and the status page |
//! | `certificates`, `credentials` | reloading the TLS files; warnings of their expiry, and of that of clients' |
//! | `admin_pages` | access control and the console's data for the admin listener |
//! | `development` | the greeting and the sample fleet of `--dev` |
//! | `listeners` | the limits of each port |
//! | [`logging`], `open_files` | log output; the open file limit |
//!
//! To add a setting, declare it in [`settings`], use it in [`mod@env`], `layers` or `wiring`, and run `./x docs`.

mod admin_pages;
mod certificates;
pub mod config;
mod credentials;
mod development;
pub mod env;
pub mod health;
pub mod identity;
mod join;
mod layers;
mod listeners;
pub mod logging;
pub mod memory;
mod open_files;
mod registration;
mod saved_generation;
mod saved_time;
pub mod serve;
pub mod settings;
mod shared_deps;
mod tablets;
mod wiring;
mod witness;
