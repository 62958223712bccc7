//! Reads the CPU time and memory of processes from /proc.

use serde::Serialize;
use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

/// `USER_HZ`: fixed by the kernel's ABI, independent of its internal tick rate.
const TICKS_PER_SECOND: u64 = 100;
/// The fields of `/proc/PID/stat` with the user time of a process and of its children. The system time follows each.
const OWN_TICKS_FIELD: usize = 14;
const CHILDREN_TICKS_FIELD: usize = 16;
/// Servers are idle if each uses less than this share of a core, on average, for `IDLE_POLLS` polls.
const IDLE_CORES: f64 = 0.05;
const IDLE_POLLS: usize = 12;
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long background work may go on after a load.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A process's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// User and system time of all its threads since its start.
    pub cpu: Duration,
    /// Current resident memory.
    pub rss_bytes: u64,
    /// Peak resident memory.
    pub rss_bytes_max: u64,
}

/// Reads a process's usage from /proc.
pub fn usage(pid: u32) -> io::Result<Usage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, format!("cannot parse /proc/{pid}"));
    let ticks = cpu_ticks(&stat, OWN_TICKS_FIELD).ok_or_else(malformed)?;
    Ok(Usage {
        cpu: Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND),
        rss_bytes: kilobytes(&status, "VmRSS:").ok_or_else(malformed)? << 10,
        rss_bytes_max: kilobytes(&status, "VmHWM:").ok_or_else(malformed)? << 10,
    })
}

/// The CPU time of the child processes that have exited and were waited for.
pub fn children_cpu() -> io::Result<Duration> {
    let ticks = cpu_ticks(&std::fs::read_to_string("/proc/self/stat")?, CHILDREN_TICKS_FIELD);
    let ticks = ticks.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "cannot parse /proc/self/stat"))?;
    Ok(Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND))
}

/// Sums a field and the next, counting from the end of the name, which may contain spaces and parentheses.
fn cpu_ticks(stat: &str, field: usize) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(field - 3);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

fn kilobytes(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

/// Resource usage since a [`Meter`] was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Cost {
    /// CPU seconds of the servers.
    pub server_cpu_s: f64,
    /// CPU seconds of this process.
    pub client_cpu_s: f64,
    /// Resident memory of the servers at the end.
    pub server_rss_bytes: u64,
    /// Sum of the servers' peak resident memory since they started.
    pub server_rss_bytes_max: u64,
    /// Average cores in use by servers and client.
    pub cores: f64,
}

/// Measures the resource usage of the servers and this process.
#[derive(Clone, Debug)]
pub struct Meter {
    servers: Vec<(u32, Usage)>,
    own: Usage,
    started: Instant,
}

impl Meter {
    /// Starts measuring. Fails if one of the processes does not exist.
    pub fn start(servers: &[u32]) -> io::Result<Meter> {
        let before = |pid: &u32| Ok((*pid, usage(*pid)?));
        Ok(Meter {
            servers: servers.iter().map(before).collect::<io::Result<_>>()?,
            own: usage(std::process::id())?,
            started: Instant::now(),
        })
    }

    /// Usage since the start.
    pub fn cost(&self) -> io::Result<Cost> {
        let mut cost = Cost::default();
        for (pid, before) in &self.servers {
            let now = usage(*pid)?;
            cost.server_cpu_s += (now.cpu - before.cpu).as_secs_f64();
            cost.server_rss_bytes += now.rss_bytes;
            cost.server_rss_bytes_max += now.rss_bytes_max;
        }
        cost.client_cpu_s = (usage(std::process::id())?.cpu - self.own.cpu).as_secs_f64();
        cost.cores = (cost.server_cpu_s + cost.client_cpu_s) / self.started.elapsed().as_secs_f64().max(1e-9);
        Ok(cost)
    }

    /// Blocks until the servers are idle. Returns the usage from the start until their background work ended, and how
    /// long that work went on after this call. Fails if it does not end.
    pub fn cost_when_idle(&self) -> io::Result<(Cost, Duration)> {
        let called = Instant::now();
        let mut polls = VecDeque::from([(self.cost()?, Duration::ZERO)]);
        while !self.servers.is_empty() && !is_idle(&polls, self.servers.len()) {
            if called.elapsed() > IDLE_TIMEOUT {
                let message = format!("the servers are still busy {IDLE_TIMEOUT:?} after the load");
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            std::thread::sleep(IDLE_POLL_INTERVAL);
            polls.push_back((self.cost()?, called.elapsed()));
            if polls.len() > IDLE_POLLS + 1 {
                polls.pop_front();
            }
        }
        // The idle period may begin with the last of the work, so its CPU counts.
        Ok((polls[polls.len() - 1].0, polls[0].1))
    }
}

/// Whether the polls cover a whole idle period.
fn is_idle(polls: &VecDeque<(Cost, Duration)>, servers: usize) -> bool {
    let (Some((first, from)), Some((last, to))) = (polls.front(), polls.get(IDLE_POLLS)) else {
        return false;
    };
    last.server_cpu_s - first.server_cpu_s < IDLE_CORES * servers as f64 * (*to - *from).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_spaces_and_parentheses_do_not_shift_the_fields() {
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 7 2 20 0 9 0 100 1000 200";
        assert_eq!(cpu_ticks(stat, OWN_TICKS_FIELD), Some(300));
        assert_eq!(cpu_ticks(stat, CHILDREN_TICKS_FIELD), Some(9));
        assert_eq!(cpu_ticks("nothing", OWN_TICKS_FIELD), None);
        assert_eq!(kilobytes("Name:\tx\nVmRSS:\t  1234 kB\n", "VmRSS:"), Some(1234));
    }

    #[test]
    fn servers_are_idle_only_after_a_whole_quiet_period() {
        let polls = |count: usize, cores: f64| {
            let poll = |n: usize| {
                let at = IDLE_POLL_INTERVAL * n as u32;
                let cost = Cost {
                    server_cpu_s: 100.0 + cores * at.as_secs_f64(),
                    ..Cost::default()
                };
                (cost, at)
            };
            (0..=count).map(poll).collect()
        };
        assert!(is_idle(&polls(IDLE_POLLS, 0.1), 3));
        assert!(!is_idle(&polls(IDLE_POLLS, 0.1), 1));
        assert!(!is_idle(&polls(IDLE_POLLS - 1, 0.0), 3));
    }

    #[test]
    fn the_meter_sees_this_process_use_cpu() {
        let meter = Meter::start(&[]).unwrap();
        let until = Instant::now() + Duration::from_secs(60);
        while meter.cost().unwrap().client_cpu_s == 0.0 && Instant::now() < until {
            std::hint::spin_loop();
        }
        let cost = meter.cost().unwrap();
        assert!(cost.client_cpu_s > 0.0 && cost.server_cpu_s == 0.0, "{cost:?}");
        assert!(usage(std::process::id()).unwrap().rss_bytes > 0);
        assert!(Meter::start(&[u32::MAX]).is_err());
    }
}
