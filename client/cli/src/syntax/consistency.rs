//! The `--consistency` flag of the commands that read.

use clap::{Args, ValueEnum};
use tidemark_client::Consistency;

/// The flag.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ConsistencyFlag {
    /// Which replicas may serve the read
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Level::Linearizable, help_heading = "Options")]
    consistency: Level,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Level {
    /// The leader, confirmed by a quorum: sees every acknowledged write
    Linearizable,
    /// Any replica that is at most 5 s behind
    Bounded,
    /// Any replica: works without a quorum, and may be stale
    Local,
}

impl ConsistencyFlag {
    /// The selected level. Warns on stderr if the result may be arbitrarily stale, so call it once.
    pub(crate) fn announce(self) -> Consistency {
        match self.consistency {
            Level::Linearizable => Consistency::Linearizable,
            Level::Bounded => Consistency::Bounded,
            Level::Local => {
                eprintln!("warning: with --consistency local, the result may be stale and lack acknowledged writes");
                Consistency::Local
            }
        }
    }
}
