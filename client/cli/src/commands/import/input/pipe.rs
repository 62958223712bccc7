//! Reads a stream on a thread of its own, so that the import can tell whether the next read would wait.

use std::cell::RefCell;
use std::io::{self, Cursor, Read};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Instant;

const CHUNK_BYTES: usize = 64 << 10;
/// The chunks that the thread reads ahead.
const CHUNKS_MAX: usize = 4;

/// Clones read the same stream.
#[derive(Clone)]
pub(super) struct Pipe(Rc<RefCell<State>>);

struct State {
    chunks: Receiver<io::Result<Vec<u8>>>,
    /// A chunk that [`Pipe::is_ready_by`] has received.
    next: Option<io::Result<Vec<u8>>>,
    current: Cursor<Vec<u8>>,
}

impl Pipe {
    /// The thread ends with the stream, or with the process.
    pub(super) fn new(mut stream: impl Read + Send + 'static) -> Pipe {
        let (sender, chunks) = sync_channel(CHUNKS_MAX);
        std::thread::spawn(move || {
            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let read = match stream.read(&mut chunk) {
                    Ok(0) => return,
                    Ok(length) => Ok(chunk[..length].to_vec()),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(error) => Err(error),
                };
                if sender.send(read).is_err() {
                    return;
                }
            }
        });
        Pipe(Rc::new(RefCell::new(State {
            chunks,
            next: None,
            current: Cursor::default(),
        })))
    }

    /// Waits until a read would not wait. Returns false if `deadline` comes first.
    pub(super) fn is_ready_by(&self, deadline: Instant) -> bool {
        let mut state = self.0.borrow_mut();
        if state.has_bytes() || state.next.is_some() {
            return true;
        }
        match state
            .chunks
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            Ok(chunk) => state.next = Some(chunk),
            Err(RecvTimeoutError::Timeout) => return false,
            Err(RecvTimeoutError::Disconnected) => {}
        }
        true
    }
}

impl State {
    fn has_bytes(&self) -> bool {
        self.current.position() < self.current.get_ref().len() as u64
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.0.borrow_mut();
        if !state.has_bytes() {
            let Some(chunk) = state.next.take().or_else(|| state.chunks.recv().ok()) else {
                return Ok(0);
            };
            state.current = Cursor::new(chunk?);
        }
        state.current.read(buffer)
    }
}
