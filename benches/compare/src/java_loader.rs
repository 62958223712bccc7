//! Bridges to stores that only have a Java client library: a Java child process receives the batches and writes them to
//! the store. Its CPU counts as client CPU.
//!
//! ```text
//!  this process                            loader (benches/compare/java)                    store
//!  generator ─▶ batch, clock ─▶ frame ─▶ its own connection and thread ─▶ its library ─▶ server
//!               clock      ◀─ response ◀──────────────────────────────────────────────────┘
//! ```
//!
//! Each client has one loopback connection with one request in flight. All integers are big-endian:
//!
//! ```text
//! request   kind:u8  length:u32  body
//!           W  metrics:u16 points:u32 (length:u8 row, timestamp:i64, value:f64 * metrics) * points    write a batch
//!           S                                                                                         settle
//!           C                                                                                         count samples
//! response  status:u8  length:u32  body
//!           0  number:i64                                                                             success
//!           1  text                                                                                   error message
//!
//! W, one point with the values 1 and 2 in row "d" at 5 µs:
//! 57 00000020  0002 00000001  01 64 0000000000000005 3ff0000000000000 4000000000000000
//! ```

use crate::load::{Batch, Sender};
use crate::package::run;
use crate::process::{Process, free_port};
use anyhow::{Context, Result, bail, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tidemark_bench::fleet;

const LOADER: &str = include_str!("../java/Loader.java");
/// The loader starts listening once its store is up and has the table.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const BATCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Settling and counting take time proportional to the data.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1_800);
const RESPONSE_BYTES_MAX: u32 = 1 << 20;

/// The source and runtime configuration of a loader.
#[derive(Debug)]
pub struct Program<'a> {
    /// The name of its class.
    pub class: &'a str,
    /// Its Java source.
    pub source: &'a str,
    /// Directory of that library's configuration files.
    pub lib: &'a Path,
    /// Settings of that library, as files.
    pub conf: &'a Path,
    /// JVM options.
    pub options: &'a [String],
    /// Extra arguments, after the port and the metric names.
    pub arguments: &'a [String],
}

/// A running loader.
#[derive(Debug)]
pub struct Loader {
    process: Process,
    port: u16,
}

impl Loader {
    /// Compiles the program under `dir`, starts it, and waits until the store has the table.
    pub fn start(program: &Program<'_>, metrics: &[String], dir: &Path) -> Result<Loader> {
        let dir = dir.join("loader");
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("Loader.java"), LOADER)?;
        let file = format!("{}.java", program.class);
        std::fs::write(dir.join(&file), program.source)?;
        // Compile ahead of time, so that the compiler's CPU and memory are not measured.
        run(Command::new("javac")
            .args(["-nowarn", "-cp", &jars(program.lib), "-d", ".", "Loader.java", &file])
            .current_dir(&dir))?;
        let port = free_port()?;
        let mut arguments = program.options.to_vec();
        let path = [dir.clone(), program.conf.to_owned(), PathBuf::from(jars(program.lib))];
        let path = path.map(|part| part.display().to_string()).join(":");
        arguments.extend(["-Xmx1g".to_owned(), "-cp".to_owned(), path, program.class.to_owned()]);
        arguments.extend([port.to_string(), metrics.join(",")]);
        arguments.extend_from_slice(program.arguments);
        let mut process = Process::start(Path::new("java"), &arguments, &[], &dir.join("log"))?;
        process
            .wait_ready(READY_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok())
            .context("starting the loader")?;
        Ok(Loader { process, port })
    }

    /// The loader's process ID.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// A client's connection.
    pub fn sender(&self) -> Result<Box<dyn Sender>> {
        Ok(Box::new(FrameSender {
            stream: connect(self.port, BATCH_TIMEOUT)?,
            frame: Vec::new(),
        }))
    }

    /// Flushes and compacts the store.
    pub fn settle(&self) -> Result<()> {
        call(&mut connect(self.port, SETTLE_TIMEOUT)?, &request_header(b'S')).map(|_| ())
    }

    /// The number of samples in the store.
    pub fn count(&self) -> Result<u64> {
        call(&mut connect(self.port, SETTLE_TIMEOUT)?, &request_header(b'C'))
    }

    /// Stops the loader.
    pub fn stop(self) -> Result<()> {
        self.process.stop()
    }
}

/// A class path entry for every jar in a directory.
pub fn jars(lib: &Path) -> String {
    lib.join("*").display().to_string()
}

fn connect(port: u16, timeout: Duration) -> Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port)).context("the loader cannot be reached")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

struct FrameSender {
    stream: TcpStream,
    frame: Vec<u8>,
}

impl Sender for FrameSender {
    fn send(&mut self, batch: &Batch) -> Result<()> {
        write_batch(&mut self.frame, batch)?;
        call(&mut self.stream, &self.frame).map(|_| ())
    }
}

fn request_header(kind: u8) -> [u8; 5] {
    [kind, 0, 0, 0, 0]
}

fn write_batch(frame: &mut Vec<u8>, batch: &Batch) -> Result<()> {
    frame.clear();
    frame.extend(request_header(b'W'));
    let metrics = batch.values.len() / batch.points.len().max(1);
    frame.extend(u16::try_from(metrics)?.to_be_bytes());
    frame.extend(u32::try_from(batch.points.len())?.to_be_bytes());
    for (device, timestamp, values) in batch.iter() {
        write_point(frame, &fleet::row(device), timestamp, values)?;
    }
    seal(frame)
}

fn write_point(frame: &mut Vec<u8>, row: &str, timestamp: i64, values: &[f64]) -> Result<()> {
    frame.push(u8::try_from(row.len())?);
    frame.extend(row.as_bytes());
    frame.extend(timestamp.to_be_bytes());
    values.iter().for_each(|value| frame.extend(value.to_be_bytes()));
    Ok(())
}

/// Fills in the frame's body length.
fn seal(frame: &mut [u8]) -> Result<()> {
    let length = u32::try_from(frame.len() - 5)?;
    frame[1..5].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

fn call(stream: &mut TcpStream, frame: &[u8]) -> Result<u64> {
    stream.write_all(frame).context("cannot send to the loader")?;
    let mut head = [0; 5];
    stream.read_exact(&mut head).context("no response from the loader")?;
    let [status, length @ ..] = head;
    let length = u32::from_be_bytes(length);
    ensure!(
        length <= RESPONSE_BYTES_MAX,
        "oversized loader response: {length} bytes"
    );
    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body).context("no response from the loader")?;
    if status != 0 {
        bail!("loader error: {}", String::from_utf8_lossy(&body));
    }
    let number: [u8; 8] = body.try_into().ok().context("the loader's response is not a number")?;
    Ok(u64::from_be_bytes(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden test of the example in the module documentation.
    #[test]
    fn a_batch_is_framed_as_documented() {
        let mut frame = request_header(b'W').to_vec();
        frame.extend(2u16.to_be_bytes());
        frame.extend(1u32.to_be_bytes());
        write_point(&mut frame, "d", 5, &[1.0, 2.0]).unwrap();
        seal(&mut frame).unwrap();
        let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "570000002000020000000101640000000000000005\
             3ff00000000000004000000000000000"
        );
    }

    #[test]
    fn a_batch_has_its_rows_and_metrics() {
        let batch = Batch {
            points: vec![(17, 1_000), (18, 2_000)],
            values: vec![1.0, 2.0, 3.0, 4.0, 5.0, 6.0],
        };
        let mut frame = Vec::new();
        write_batch(&mut frame, &batch).unwrap();
        let point = 1 + "device-0000017".len() + 8 + 3 * 8;
        assert_eq!(frame.len(), 5 + 2 + 4 + 2 * point);
        assert_eq!(frame[..5], [b'W', 0, 0, 0, (6 + 2 * point) as u8]);
        assert_eq!(frame[5..11], [0, 3, 0, 0, 0, 2]);
    }
}
