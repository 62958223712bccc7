//! A user-space WAN emulator that forwards packets between two TUN devices with delay, jitter and loss. It replaces
//! netem, which many kernels lack.
//!
//! ```text
//! east hub                                                      west hub
//!   wan0 ──read──> loss? blackhole? ──> queue (by due time) ──write──> wan0
//!   wan0 <─write── queue <── loss? blackhole? <───────────────read──── wan0
//! ```
//! The queue preserves packet order. Reordering is a separate fault, and would otherwise dominate the effect of jitter
//! on TCP. The queue is bounded and drops on overflow, like a router.

use crate::tun;
use anyhow::{Context, Result};
use parking_lot::{Condvar, Mutex};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Packets in flight per direction: about 100 ms of a fast link.
const QUEUE_PACKETS_MAX: usize = 8 << 10;
/// Larger than the devices' MTU.
const PACKET_BYTES_MAX: usize = 64 << 10;
/// How often an idle thread checks for shutdown.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A direction of the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the first region to the second.
    EastToWest = 0,
    /// From the second region to the first.
    WestToEast = 1,
}

/// The impairments of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum random extra delay.
    pub jitter: Duration,
    /// Packets lost per million.
    pub loss_per_million: u32,
    /// Drop all packets.
    pub blackhole: bool,
}

/// Packet counters of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets delivered.
    pub delivered: u64,
    /// Bytes delivered, including IP headers.
    pub bytes: u64,
    /// Packets dropped by random loss.
    pub lost: u64,
    /// Packets dropped during an outage.
    pub blackholed: u64,
    /// Packets dropped because the queue was full.
    pub overflowed: u64,
}

#[derive(Debug, Default)]
struct Channel {
    conditions: Mutex<Conditions>,
    queue: Mutex<VecDeque<(Instant, Vec<u8>)>>,
    arrived: Condvar,
    delivered: AtomicU64,
    bytes: AtomicU64,
    lost: AtomicU64,
    blackholed: AtomicU64,
    overflowed: AtomicU64,
}

/// The running link. Dropping it signals its threads to exit.
#[derive(Debug)]
pub struct Wan {
    directions: [Arc<Channel>; 2],
    stop: Arc<AtomicBool>,
}

impl Wan {
    /// Starts forwarding between two attached devices.
    pub fn start(first: File, second: File, seed: u64, conditions: Conditions) -> Result<Wan> {
        let wan = Wan {
            directions: [Arc::default(), Arc::default()],
            stop: Arc::default(),
        };
        for (direction, from, to) in [
            (Direction::EastToWest, &first, &second),
            (Direction::WestToEast, &second, &first),
        ] {
            wan.set(direction, conditions);
            let (from, to) = (from.try_clone()?, to.try_clone()?);
            let rng = ChaCha8Rng::seed_from_u64(seed ^ direction as u64);
            wan.spawn(direction, "receive", move |channel, stop| {
                receive(from, channel, stop, rng)
            })?;
            wan.spawn(direction, "deliver", move |channel, stop| deliver(to, channel, stop))?;
        }
        Ok(wan)
    }

    fn spawn(
        &self,
        direction: Direction,
        role: &str,
        work: impl FnOnce(&Channel, &AtomicBool) -> std::io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let (channel, stop) = (self.directions[direction as usize].clone(), self.stop.clone());
        std::thread::Builder::new()
            .name(format!("wan-{role}-{}", direction as usize))
            .spawn(move || {
                let ended = work(&channel, &stop);
                // Report this, because a failed device would otherwise look like an unplanned outage.
                if let Err(error) = ended
                    && !stop.load(Ordering::Relaxed)
                {
                    eprintln!("the link between the regions failed: {error}");
                }
            })
            .context("cannot start a thread of the link")?;
        Ok(())
    }

    /// Signals the threads to exit. The devices may be deleted afterwards.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Sets the conditions of one direction.
    pub fn set(&self, direction: Direction, conditions: Conditions) {
        *self.directions[direction as usize].conditions.lock() = conditions;
    }

    /// The conditions of one direction.
    pub fn conditions(&self, direction: Direction) -> Conditions {
        *self.directions[direction as usize].conditions.lock()
    }

    /// The counters of one direction.
    pub fn traffic(&self, direction: Direction) -> Traffic {
        let d = &self.directions[direction as usize];
        Traffic {
            delivered: d.delivered.load(Ordering::Relaxed),
            bytes: d.bytes.load(Ordering::Relaxed),
            lost: d.lost.load(Ordering::Relaxed),
            blackholed: d.blackholed.load(Ordering::Relaxed),
            overflowed: d.overflowed.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reads packets from a device into the queue.
fn receive(mut device: File, channel: &Channel, stop: &AtomicBool, mut rng: ChaCha8Rng) -> std::io::Result<()> {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut last_due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let bytes = device.read(&mut buffer)?;
        let conditions = *channel.conditions.lock();
        if conditions.blackhole {
            channel.blackholed.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        if conditions.loss_per_million > 0 && rng.random_range(0..1_000_000) < conditions.loss_per_million {
            channel.lost.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let jitter = conditions.jitter.mul_f64(rng.random_range(0.0..1.0));
        last_due = last_due.max(Instant::now() + conditions.delay + jitter);
        let mut queue = channel.queue.lock();
        if queue.len() >= QUEUE_PACKETS_MAX {
            channel.overflowed.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        queue.push_back((last_due, buffer[..bytes].to_vec()));
        channel.arrived.notify_one();
    }
    Ok(())
}

/// Writes queued packets to a device when they are due.
fn deliver(mut device: File, channel: &Channel, stop: &AtomicBool) -> std::io::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let packet = {
            let mut queue = channel.queue.lock();
            let now = Instant::now();
            match queue.front() {
                Some((due, _)) if *due <= now => queue.pop_front().map(|(_, packet)| packet),
                Some((due, _)) => {
                    let due = *due;
                    channel.arrived.wait_until(&mut queue, due);
                    None
                }
                None => {
                    channel.arrived.wait_for(&mut queue, STOP_POLL_INTERVAL);
                    None
                }
            }
        };
        let Some(packet) = packet else { continue };
        if channel.conditions.lock().blackhole {
            // An outage also drops the packets in flight.
            channel.blackholed.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        device.write_all(&packet)?;
        channel.delivered.fetch_add(1, Ordering::Relaxed);
        channel.bytes.fetch_add(packet.len() as u64, Ordering::Relaxed);
    }
    Ok(())
}

/// Attaches to both devices, which must be in this thread's network namespace.
pub fn attach_both(first: &str, second: &str) -> Result<(File, File)> {
    Ok((tun::attach(first)?, tun::attach(second)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    /// A datagram socket preserves packet boundaries like a TUN device, and needs no root. The file is the link's end.
    fn device() -> (UnixDatagram, File) {
        let (far, near) = UnixDatagram::pair().unwrap();
        far.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        (far, File::from(OwnedFd::from(near)))
    }

    fn arrives(at: &UnixDatagram) -> Vec<u8> {
        let mut buffer = [0; 64];
        let bytes = at.recv(&mut buffer).unwrap();
        buffer[..bytes].to_vec()
    }

    #[test]
    fn packets_are_delayed_in_order() {
        let ((east, first), (west, second)) = (device(), device());
        let conditions = Conditions {
            delay: Duration::from_millis(30),
            jitter: Duration::from_millis(20),
            ..Conditions::default()
        };
        let wan = Wan::start(first, second, 1, conditions).unwrap();
        let began = Instant::now();
        for n in 0..20u8 {
            east.send(&[n]).unwrap();
        }
        let order: Vec<Vec<u8>> = (0..20).map(|_| arrives(&west)).collect();
        assert!(began.elapsed() >= conditions.delay);
        assert!(order.iter().enumerate().all(|(n, packet)| packet[..] == [n as u8]));
        west.send(b"back").unwrap();
        assert_eq!(arrives(&east), b"back");
        assert_eq!(
            (
                wan.traffic(Direction::EastToWest).delivered,
                wan.traffic(Direction::EastToWest).bytes
            ),
            (20, 20)
        );
    }

    #[test]
    fn an_outage_affects_only_its_direction() {
        let ((east, first), (west, second)) = (device(), device());
        let wan = Wan::start(first, second, 1, Conditions::default()).unwrap();
        let cut = Conditions {
            blackhole: true,
            ..Conditions::default()
        };
        let lossy = Conditions {
            loss_per_million: 1_000_000,
            ..Conditions::default()
        };
        for (conditions, counted) in [(cut, (1, 0)), (lossy, (1, 1))] {
            wan.set(Direction::EastToWest, conditions);
            east.send(b"lost").unwrap();
            let deadline = Instant::now() + Duration::from_secs(20);
            let seen = || {
                (
                    wan.traffic(Direction::EastToWest).blackholed,
                    wan.traffic(Direction::EastToWest).lost,
                )
            };
            while seen() != counted && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
            assert_eq!(seen(), counted);
        }
        west.send(b"back").unwrap();
        assert_eq!(arrives(&east), b"back");
        wan.set(Direction::EastToWest, Conditions::default());
        east.send(b"again").unwrap();
        assert_eq!(arrives(&west), b"again", "dropped packets are never delivered");
    }
}
