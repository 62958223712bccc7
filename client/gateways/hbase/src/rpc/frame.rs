//! The framing of HBase's RPC, for both sides of a connection.
//!
//! ```text
//! connection := "HBas" version:u8 authentication:u8 length:u32 ConnectionHeader frame*
//! frame      := length:u32 (varint header) (varint message)? cell_block?
//!
//! the empty response to call 7:  00000004 02 0807 00
//! ```
//! A request and a response have the same form. The header has the call's ID and the length of the cell block.

use crate::exception::{Exception, Result};
use crate::limits::HEADER_BYTES_MAX;
use crate::pb;
use crate::rpc::cell_block::CellBlock;
use bytes::{BufMut, Bytes};
use prost::Message;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Version 0 of the protocol, without SASL.
pub(crate) const PREAMBLE: [u8; 6] = *b"HBas\0\x50";
/// The default codec of cell blocks.
pub(crate) const CODEC: &str = "org.apache.hadoop.hbase.codec.KeyValueCodec";
/// The codec of replication.
pub(crate) const CODEC_WITH_TAGS: &str = "org.apache.hadoop.hbase.codec.KeyValueCodecWithTags";

/// A frame, split into its parts. Those that are absent are empty.
#[derive(Debug)]
pub(crate) struct Frame<H> {
    pub(crate) header: H,
    pub(crate) message: Bytes,
    pub(crate) cell_block: Bytes,
}

/// What a header must say about the cell block of these cells.
pub(crate) fn cell_block_meta(cells: &CellBlock) -> Option<pb::CellBlockMeta> {
    let length = Some(cells.encoded_len() as u32);
    (length != Some(0)).then_some(pb::CellBlockMeta { length })
}

/// Encodes a frame with its length.
pub(crate) fn encode(header: &impl Message, message: Option<&[u8]>, cells: &CellBlock) -> Vec<u8> {
    const GROWS: &str = "a vector has room for everything";
    let delimited = |length: usize| prost::length_delimiter_len(length) + length;
    let length = delimited(header.encoded_len()) + message.map_or(0, |it| delimited(it.len())) + cells.encoded_len();
    debug_assert!(i32::try_from(length).is_ok(), "HBase reads a frame's length as signed");
    let mut out = Vec::with_capacity(4 + length);
    out.put_u32(length as u32);
    header.encode_length_delimited(&mut out).expect(GROWS);
    if let Some(message) = message {
        prost::encode_length_delimiter(message.len(), &mut out).expect(GROWS);
        out.extend_from_slice(message);
    }
    cells.encode(&mut out);
    out
}

/// Reads a length of at most `bytes_max`, and returns the bytes after it.
pub(crate) async fn read(reader: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<Bytes> {
    let length = reader.read_u32().await? as usize;
    if length > bytes_max {
        let problem = format!("a frame of {length} bytes exceeds the limit of {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    read_exactly(reader, length).await
}

/// Reads `length` bytes like `read_exact`, but does not clear the buffer first.
pub(crate) async fn read_exactly(reader: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Bytes> {
    let (mut bytes, mut reader) = (Vec::with_capacity(length), reader.take(length as u64));
    while bytes.len() < length {
        if reader.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes.into())
}

/// Splits a request, given without its length.
pub(crate) fn decode_request(mut frame: Bytes) -> Result<Frame<pb::RequestHeader>> {
    let header: pb::RequestHeader = decode_header(&mut frame)?;
    split(header.cell_block_meta, header, frame)
}

/// Splits a response, given without its length.
pub(crate) fn decode_response(mut frame: Bytes) -> Result<Frame<pb::ResponseHeader>> {
    let header: pb::ResponseHeader = decode_header(&mut frame)?;
    split(header.cell_block_meta, header, frame)
}

/// Takes the header from the start of a frame.
pub(crate) fn decode_header<H: Message + Default>(frame: &mut Bytes) -> Result<H> {
    let header = take_delimited(frame)?;
    if header.len() > HEADER_BYTES_MAX {
        let problem = format!("the header of a frame exceeds {HEADER_BYTES_MAX} bytes");
        return Err(Exception::invalid(problem));
    }
    Ok(H::decode(header)?)
}

fn split<H>(meta: Option<pb::CellBlockMeta>, header: H, mut rest: Bytes) -> Result<Frame<H>> {
    let block_length = meta.map_or(0, |meta| meta.length() as usize);
    let message = if rest.len() > block_length {
        take_delimited(&mut rest)?
    } else {
        Bytes::new()
    };
    if rest.len() != block_length {
        return Err(Exception::invalid("the parts of a frame do not add up to its length"));
    }
    Ok(Frame {
        header,
        message,
        cell_block: rest,
    })
}

fn take_delimited(bytes: &mut Bytes) -> Result<Bytes> {
    let length = prost::decode_length_delimiter(&mut *bytes)?;
    if length > bytes.len() {
        return Err(Exception::invalid("a message is longer than its frame"));
    }
    Ok(bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cell::Cell;
    use crate::rpc::cell_block;

    fn header(cells: &CellBlock) -> pb::ResponseHeader {
        pb::ResponseHeader {
            call_id: Some(7),
            exception: None,
            cell_block_meta: cell_block_meta(cells),
        }
    }

    #[test]
    fn the_example_is_encoded_as_drawn() {
        let none = CellBlock::default();
        assert_eq!(
            hex::encode(encode(&header(&none), Some(&[]), &none)),
            "0000000402080700"
        );
    }

    #[tokio::test]
    async fn a_frame_is_read_back_and_no_part_of_it_is() {
        let cells = [Cell::put("r".into(), "f".into(), "q".into(), 7, "v".into())];
        let block = CellBlock::Cells(cells.to_vec());
        let encoded = encode(&header(&block), Some(b"message"), &block);
        assert!(read(&mut &encoded[..], encoded.len() - 5).await.is_err());
        assert!(read(&mut &encoded[..encoded.len() - 1], 100).await.is_err());
        let bytes = read(&mut &encoded[..], encoded.len() - 4).await.unwrap();
        let frame = decode_response(bytes.clone()).unwrap();
        assert_eq!((frame.header, frame.message), (header(&block), "message".into()));
        assert_eq!(cell_block::decode(frame.cell_block, false).unwrap(), cells);
        assert!(decode_response(bytes.slice(..bytes.len() - 1)).is_err());
    }
}
