//! Checks against other programs. `./x interop NAME` installs the program and runs the module NAME.
// Tests fail by panicking.
#![allow(clippy::unwrap_used)]

mod console;
mod haproxy;
mod helm;
mod prometheus;
mod s3;
mod systemd;
