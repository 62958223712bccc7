//! The messages of HBase's protocol, generated from the declarations in proto/.

#![allow(missing_docs, dead_code, clippy::all)]

include!(concat!(env!("OUT_DIR"), "/hbase.pb.rs"));
