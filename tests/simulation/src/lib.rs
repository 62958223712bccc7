//! Deterministic simulation of two or three regions on one thread.
//!
//! The real node, client and replication code runs on simulated time, randomness, network and disks. A scenario and a
//! seed determine the workload, the faults and every delay, so a failing run can be replayed with one command.
//! Only runs on RocksDB can differ between replays.
//!
//! ```text
//! scenario    what a run does: named ones force rare events, random ones follow from the seed
//! run         the driver: setup, faults, heal, liveness, audit
//! plan        derives the faults from the seed; `faults` injects them
//! workload    client operations, recorded as a history; `conflicts` adds colliding writes, `lag` polls watermarks
//! retention   an operator who changes TTLs and version limits, one region at a time
//! failover    a client of all regions, with its own liveness and durability checks
//! changes     readers of change streams that move between the regions
//! sync        a table that an operator links late, unlinks, lets expire and resyncs
//! dr          a table whose owner and mode an operator changes, by switchover and by force
//! topology    lost disks, joins, drains, splits and damaged replicas, and the state in which a region must end
//! epilogue    wiping, rollback and cloning of a region, after the audit
//! series      a table on RocksDB, whose nodes crash in spills, seals and flushes
//! protected   runs of their own for a table with a witness and with history
//! pressure    runs of their own with constant delays or starved nodes, which must make progress throughout
//! site        a simulated node, which can crash, restart from its durable state and be inspected
//! time, rng   simulated clocks and random number streams
//! network     turmoil connections with latency, partitions and held messages
//! disk        Raft log files with a simulated page cache; `storage` adds the engines
//! invariants  safety checks during the run; `verify` runs the history checkers after it
//! logs        captures each node's log
//! watchdog    CPU-based timeout of a seed's process
//! trace       a hash of all disk writes and client results, equal for two runs of a seed
//! ```
//!
//! Each seed runs in its own process, because the binary replaces the system clock and entropy source (`os.rs`) and
//! static state must not leak between runs.
//!
//! **May not know:** how histories are checked; that is `tests/checkers`.

pub mod audit;
mod changes;
pub mod conflicts;
pub mod control;
pub mod disk;
pub mod dr;
pub mod epilogue;
pub mod failover;
pub mod faults;
pub mod invariants;
pub mod lag;
pub mod logs;
pub mod network;
pub mod panics;
pub mod plan;
mod pressure;
pub mod protected;
pub mod retention;
pub mod rng;
pub mod run;
pub mod scenario;
mod series;
pub mod site;
pub mod storage;
pub mod sync;
pub mod time;
pub mod topology;
pub mod trace;
mod verify;
pub mod watchdog;
pub mod workload;
