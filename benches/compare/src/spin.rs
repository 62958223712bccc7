//! Idle-priority busy loops that keep virtual CPUs awake. On many virtual machines a lone fdatasync otherwise takes 4
//! ms instead of 50 µs, for any store, because the CPU must wake first. The loops yield to every other process.

use anyhow::Result;
use std::process::{Child, Command, Stdio};

/// The running loops. Dropping this stops them.
#[derive(Debug)]
pub struct Spinners(Vec<Child>);

impl Spinners {
    /// Starts one loop per core with `chrt` from util-linux. Without `chrt`, it warns and starts none.
    pub fn start() -> Result<Spinners> {
        let own = std::env::current_exe()?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut spinners = Spinners(Vec::new());
        for _ in 0..cores {
            let mut command = Command::new("chrt");
            command.args(["--idle", "0"]).arg(&own).arg("--spin");
            // The loop exits when its standard input closes, so it never outlives this process.
            match command.stdin(Stdio::piped()).spawn() {
                Ok(child) => spinners.0.push(child),
                Err(error) => {
                    eprintln!("NO SPINNERS: chrt cannot be started ({error}); fsyncs may be slow on idle virtual CPUs");
                    break;
                }
            }
        }
        Ok(spinners)
    }

    /// The number of running loops.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A spinner's main function: busy-waits until standard input closes.
pub fn spin() {
    std::thread::spawn(|| {
        loop {
            std::hint::spin_loop();
        }
    });
    let mut line = String::new();
    while std::io::stdin().read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
        line.clear();
    }
}
