//! Compiles the declarations in proto/ with protox, so that building does not require protoc.

use std::{error::Error, fs};

const DIRECTORY: &str = "proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={DIRECTORY}");
    let mut files = Vec::new();
    for entry in fs::read_dir(DIRECTORY)? {
        files.push(entry?.path());
    }
    files.sort();
    let descriptors = protox::compile(files, [DIRECTORY])?;
    prost_build::Config::new().bytes(["."]).compile_fds(descriptors)?;
    Ok(())
}
