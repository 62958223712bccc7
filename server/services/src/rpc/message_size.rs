//! Measures the gRPC messages of a request as they arrive, before tonic allocates for them (INV-66).
//!
//! tonic reserves a message's declared length, and prost turns each two-byte element of a repeated field into a struct
//! of over a hundred bytes: 24 MiB of empty rows would take 2 GB. [`MessageMeter`] walks the protobuf framing, skips
//! the values and counts those elements. A packed batch is one value, so it costs a few steps whatever its size.
//!
//! **INV-120** It also refuses the fields and enum values that this release does not know. Protobuf would skip them,
//! and a newer client would get the answer to another question than it has asked.

use crate::rpc::channel::MESSAGE_BYTES_MAX;
use crate::rpc::{FLIGHT_METHODS, FLIGHT_PATH};
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use tidemark_base::ErrorKind;
use tidemark_base::{Error, Reason, Result};

/// Elements of repeated fields in one message. 16 MiB of puts with timestamps have fewer.
const ELEMENTS_MAX: usize = 1 << 20;
/// The decoded size of a typical element, such as a mutation.
const ELEMENT_BYTES: usize = 128;
/// The packed batch that a `DoPut` stream holds, which a small message with dictionaries can fill.
const PACKING_BYTES: usize = 3 << 20;
/// Beyond these sizes, a message takes over a few milliseconds to handle. A packed batch is cheap for its size, and the
/// JSON and the Arrow data of Flight are not.
const LARGE_BYTES: usize = 4 << 20;
const LARGE_FLIGHT_BYTES: usize = 64 << 10;
const LARGE_ELEMENTS: usize = 8_192;
/// The memory of parsed JSON, for each byte of it. Flight limits what it parses.
const JSON_FACTOR: usize = 4;
/// A gRPC message starts with a compression flag and a 32-bit length.
const PREFIX_BYTES: u32 = 5;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let sets = [
        tidemark_proto::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ];
    let decode = |set: &[u8]| FileDescriptorSet::decode(set).expect("the build generates valid descriptors");
    let file = sets.into_iter().flat_map(|set| decode(set).file).collect();
    Schema::of(&FileDescriptorSet { file })
});

/// What the limits need to know about a gRPC method.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Method {
    /// The request's type in the schema; `None` for an unknown method, whose request is never decoded.
    request: Option<usize>,
    pub(crate) streams_requests: bool,
    pub(crate) streams_responses: bool,
    content: Content,
}

/// What the bytes fields of a request hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    Plain,
    Json,
    /// The fields hold Arrow data, which is copied for alignment and then packed into batches.
    Arrow,
}

impl Method {
    pub(crate) fn of(path: &str) -> Method {
        SCHEMA.methods.get(path).copied().unwrap_or(Method {
            request: None,
            streams_responses: false,
            streams_requests: false,
            content: Content::Plain,
        })
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Field {
    is_repeated: bool,
    /// Numbers, several of which may share one length-delimited value.
    is_packable: bool,
    message: Option<usize>,
    /// The greatest value, if it is an enum.
    value_max: Option<u64>,
}

struct Schema {
    methods: BTreeMap<String, Method>,
    /// The fields of each message type, by number.
    types: Vec<BTreeMap<u64, Field>>,
    /// The names of our own types. Those of other protocols may have unknown fields.
    names: BTreeMap<usize, String>,
}

impl Schema {
    fn of(descriptors: &FileDescriptorSet) -> Schema {
        let mut types: Vec<(String, &DescriptorProto)> = Vec::new();
        let mut scopes: Vec<_> = descriptors
            .file
            .iter()
            .map(|file| (format!(".{}", file.package()), &file.message_type))
            .collect();
        while let Some((scope, messages)) = scopes.pop() {
            for message in messages {
                let name = format!("{scope}.{}", message.name());
                scopes.push((name.clone(), &message.nested_type));
                types.push((name, message));
            }
        }
        let find = |name: &str| types.iter().position(|(other, _)| other == name);
        let mut methods = BTreeMap::new();
        for file in &descriptors.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let (request, streams_responses) = (find(method.input_type()), method.server_streaming());
                    methods.insert(
                        path,
                        Method {
                            request,
                            streams_responses,
                            streams_requests: method.client_streaming(),
                            content: Content::Plain,
                        },
                    );
                }
            }
        }
        let enums = greatest_values(descriptors, &types);
        let fields = |message: &DescriptorProto| {
            let numbered = message.field.iter().map(|field| {
                let described = Field {
                    is_repeated: field.label() == Label::Repeated,
                    is_packable: !matches!(field.r#type(), Type::Message | Type::Bytes | Type::String),
                    message: find(field.type_name()),
                    value_max: enums.get(field.type_name()).copied(),
                };
                (field.number() as u64, described)
            });
            numbered.collect::<BTreeMap<_, _>>()
        };
        let names = types.iter().map(|(name, _)| name[1..].to_owned()).enumerate();
        let names = names.filter(|(_, name)| name.starts_with("tidemark.")).collect();
        let types = types.iter().map(|(_, message)| fields(message)).collect();
        let mut schema = Schema { methods, types, names };
        schema.add_flight();
        schema
    }

    /// Adds Arrow Flight, whose requests have one repeated field: the path of a descriptor.
    fn add_flight(&mut self) {
        let [descriptor, data, flat] = [0, 1, 2].map(|at| self.types.len() + at);
        let path = Field {
            is_repeated: true,
            ..Field::default()
        };
        let nested = Field {
            message: Some(descriptor),
            ..Field::default()
        };
        self.types.extend([
            BTreeMap::from([(3, path)]),
            BTreeMap::from([(1, nested)]),
            BTreeMap::new(),
        ]);
        for (name, streams_responses) in FLIGHT_METHODS {
            let request = match name {
                "GetFlightInfo" | "PollFlightInfo" | "GetSchema" => descriptor,
                "DoPut" | "DoExchange" => data,
                _ => flat,
            };
            self.methods.insert(
                format!("{FLIGHT_PATH}{name}"),
                Method {
                    request: Some(request),
                    streams_responses,
                    streams_requests: name == "DoPut",
                    content: if name == "DoPut" { Content::Arrow } else { Content::Json },
                },
            );
        }
    }
}

/// The greatest value of each enum, by its full name.
fn greatest_values(descriptors: &FileDescriptorSet, types: &[(String, &DescriptorProto)]) -> BTreeMap<String, u64> {
    let files = descriptors
        .file
        .iter()
        .map(|file| (format!(".{}", file.package()), &file.enum_type));
    let messages = types.iter().map(|(name, message)| (name.clone(), &message.enum_type));
    let mut greatest = BTreeMap::new();
    for (scope, enums) in files.chain(messages) {
        for declared in enums {
            let value = declared.value.iter().map(|value| value.number() as u64).max();
            greatest.insert(format!("{scope}.{}", declared.name()), value.unwrap_or(0));
        }
    }
    greatest
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    Prefix,
    Key,
    Varint { field: u64, value_max: u64 },
    Length { is_packed: bool, message: Option<usize> },
    Skip(usize),
}

/// Follows one request's stream of messages.
#[derive(Debug)]
pub(crate) struct MessageMeter {
    method: Method,
    expect: Expect,
    /// The prefix or varint that is being read, and the number of its bytes so far.
    number: (u64, u32),
    /// The type and the end of each open message, outermost first.
    open: Vec<(usize, usize)>,
    position: usize,
    length: usize,
    elements: usize,
    messages: u64,
    peak_bytes: usize,
    peak_elements: usize,
}

impl MessageMeter {
    pub(crate) fn new(method: Method) -> MessageMeter {
        MessageMeter {
            method,
            expect: Expect::Prefix,
            number: (0, 0),
            open: Vec::new(),
            position: 0,
            length: 0,
            elements: 0,
            messages: 0,
            peak_bytes: 0,
            peak_elements: 0,
        }
    }

    /// The memory of the largest message so far, encoded and decoded. tonic keeps its buffer until the request ends.
    pub(crate) fn peak_bytes(&self) -> usize {
        self.peak_bytes
    }

    /// The most memory that the elements of a message so far take once decoded, beyond that of a small request's.
    pub(crate) fn excess_bytes(&self) -> usize {
        self.peak_elements.saturating_sub(LARGE_ELEMENTS) * ELEMENT_BYTES
    }

    /// True if the current message should not be handled on a request thread.
    pub(crate) fn is_large(&self) -> bool {
        let bytes_max = match self.method.content {
            Content::Plain => LARGE_BYTES,
            Content::Json | Content::Arrow => LARGE_FLIGHT_BYTES,
        };
        self.length > bytes_max || self.elements > LARGE_ELEMENTS
    }

    /// True once a whole message has been measured.
    pub(crate) fn has_message(&self) -> bool {
        self.messages > 0
    }

    /// Measures the next bytes of the stream. Fails if a message has too many elements, or if its framing is broken,
    /// which prost might notice only after it has allocated.
    pub(crate) fn measure(&mut self, mut bytes: &[u8]) -> Result<()> {
        while let Some(byte) = bytes.first() {
            let count = match self.expect {
                Expect::Skip(left) => left.min(bytes.len()),
                _ => 1,
            };
            self.position += count;
            match self.expect {
                Expect::Skip(left) => self.skip(left - count),
                Expect::Prefix => self.push_prefix(*byte)?,
                _ => self.push_varint(*byte)?,
            }
            bytes = &bytes[count..];
        }
        Ok(())
    }

    fn push_prefix(&mut self, byte: u8) -> Result<()> {
        self.number = (self.number.0 << 8 | u64::from(byte), self.number.1 + 1);
        if self.number.1 < PREFIX_BYTES {
            return Ok(());
        }
        let (prefix, _) = std::mem::take(&mut self.number);
        (self.position, self.length, self.elements) = (0, prefix as u32 as usize, 0);
        // tonic rejects a message that is compressed or too long before it allocates.
        if prefix > MESSAGE_BYTES_MAX as u64 {
            self.skip(self.length);
            return Ok(());
        }
        self.count_elements(0)?;
        self.enter(self.method.request, self.length);
        Ok(())
    }

    fn push_varint(&mut self, byte: u8) -> Result<()> {
        let (value, count) = self.number;
        self.number = (value | u64::from(byte & 0x7f) << (7 * count), count + 1);
        if byte >= 0x80 {
            return if count < 9 {
                self.check_fits(1).map(drop)
            } else {
                Err(malformed())
            };
        }
        let (value, _) = std::mem::take(&mut self.number);
        match self.expect {
            Expect::Key => self.begin_field(value)?,
            Expect::Length { is_packed, message } => {
                let length = self.check_fits(value)?;
                self.count_elements(if is_packed { length } else { 0 })?;
                self.enter(message, length);
            }
            Expect::Varint { field, value_max } if value > value_max => {
                self.refuse_unknown(format_args!("value {value} in field {field}"))?;
                self.skip(0);
            }
            _ => self.skip(0),
        }
        Ok(())
    }

    fn begin_field(&mut self, key: u64) -> Result<()> {
        let fields = self.open.last().map(|(message, _)| &SCHEMA.types[*message]);
        let number = key >> 3;
        let known = fields.and_then(|fields| fields.get(&number));
        let field = known.copied().unwrap_or_default();
        self.count_elements(usize::from(field.is_repeated))?;
        let (expect, bytes_min) = match key & 7 {
            0 => (
                Expect::Varint {
                    field: number,
                    value_max: field.value_max.unwrap_or(u64::MAX),
                },
                1,
            ),
            1 => (Expect::Skip(8), 8),
            2 => {
                let (is_packed, message) = (field.is_repeated && field.is_packable, field.message);
                (Expect::Length { is_packed, message }, 1)
            }
            5 => (Expect::Skip(4), 4),
            _ => return Err(malformed()),
        };
        self.expect = expect;
        self.check_fits(bytes_min)?;
        match known {
            Some(_) => Ok(()),
            None if number == 0 => Err(malformed()),
            None => self.refuse_unknown(format_args!("field {number}")),
        }
    }

    /// Fails if the innermost message is one of our own.
    fn refuse_unknown(&self, what: std::fmt::Arguments<'_>) -> Result<()> {
        let Some(name) = self.open.last().and_then(|(message, _)| SCHEMA.names.get(message)) else {
            return Ok(());
        };
        let release = tidemark_runtime::release::name();
        let message = format!("this server ({release}) lacks a feature that the request uses: {what} of {name}");
        Err(Error::new(ErrorKind::Unsupported, Reason::Unsupported, message)
            .action("upgrade and finalize the region, or do without the feature"))
    }

    /// Starts a value of this length: a message of this type, or opaque bytes.
    fn enter(&mut self, message: Option<usize>, length: usize) {
        let Some(message) = message else {
            return self.skip(length);
        };
        self.open.push((message, self.position + length));
        self.skip(0);
    }

    /// Skips `left` bytes and then expects the next field, or the next message.
    fn skip(&mut self, left: usize) {
        if left > 0 {
            self.expect = Expect::Skip(left);
            return;
        }
        while self.open.pop_if(|(_, end)| *end == self.position).is_some() {}
        self.expect = if self.open.is_empty() {
            Expect::Prefix
        } else {
            Expect::Key
        };
        self.messages += u64::from(self.open.is_empty());
    }

    /// Fails unless the innermost message has this many bytes left.
    fn check_fits(&self, bytes: u64) -> Result<usize> {
        let left = self.open.last().map_or(0, |(_, end)| end - self.position);
        usize::try_from(bytes)
            .ok()
            .filter(|bytes| *bytes <= left)
            .ok_or_else(malformed)
    }

    fn count_elements(&mut self, count: usize) -> Result<()> {
        self.elements += count;
        if self.elements > ELEMENTS_MAX {
            let message = format!("the request has more than {ELEMENTS_MAX} elements in repeated fields");
            return Err(Error::invalid(Reason::RequestTooLarge, message).action("split the request"));
        }
        self.peak_elements = self.peak_elements.max(self.elements);
        let copies = match self.method.content {
            Content::Plain => 0,
            Content::Json => self.length.min(LARGE_BYTES) * JSON_FACTOR,
            Content::Arrow => self.length + PACKING_BYTES,
        };
        self.peak_bytes = self
            .peak_bytes
            .max(self.length + copies + self.elements * ELEMENT_BYTES);
        Ok(())
    }
}

fn malformed() -> Error {
    Error::invalid(Reason::MessageMalformed, "the request is not a valid protobuf message")
        .action("generate the client from this release's .proto files")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_proto::v1;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    fn measure(stream: &[u8], chunk: usize) -> Result<(usize, u64)> {
        let mut meter = MessageMeter::new(Method::of("/tidemark.v1.Data/Write"));
        stream.chunks(chunk).try_for_each(|bytes| meter.measure(bytes))?;
        Ok((meter.peak_bytes(), meter.messages))
    }

    fn write(mutations: &[usize], packed: Vec<u8>) -> Vec<u8> {
        let put = v1::Put {
            timestamp: Some(-1),
            data: Some(v1::put::Data::Float64Value(1.5)),
            ..Default::default()
        };
        let mutation = v1::Mutation {
            mutation: Some(v1::mutation::Mutation::Put(put)),
        };
        let row = |count: &usize| v1::RowMutation {
            mutations: vec![mutation.clone(); *count],
            ..Default::default()
        };
        let request = v1::WriteRequest {
            rows: mutations.iter().map(row).collect(),
            packed: packed.into(),
            ..Default::default()
        };
        request.encode_to_vec()
    }

    /// INV-66.
    #[test]
    fn too_many_elements_are_rejected_at_any_depth_but_not_inside_bytes() {
        let empty_elements = [0x12, 0].repeat(ELEMENTS_MAX + 1);
        let mut nested = Vec::new();
        prost::encoding::bytes::encode(2, &empty_elements, &mut nested);
        for bomb in [&empty_elements, &nested] {
            assert_eq!(
                measure(&framed(bomb), 4_096).unwrap_err().reason(),
                Reason::RequestTooLarge
            );
        }
        let packed = write(&[], empty_elements);
        assert_eq!(measure(&framed(&packed), 4_096), Ok((packed.len(), 1)));
    }

    /// INV-120.
    #[test]
    fn unknown_fields_and_enum_values_are_refused_in_our_own_messages() {
        let refusal = |path: &str, message: &[u8]| {
            let error = MessageMeter::new(Method::of(path)).measure(&framed(message)).err()?;
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            Some(error.message().split_once(": ")?.1.to_owned())
        };
        let (mut unknown, mut nested) = (Vec::new(), Vec::new());
        prost::encoding::uint32::encode(99, &1, &mut unknown);
        prost::encoding::bytes::encode(2, &unknown, &mut nested);
        assert_eq!(
            refusal("/tidemark.v1.Data/Scan", &unknown).unwrap(),
            "field 99 of tidemark.v1.ScanRequest"
        );
        assert_eq!(
            refusal("/tidemark.v1.Data/Write", &nested).unwrap(),
            "field 99 of tidemark.v1.RowMutation"
        );
        assert_eq!(refusal("/grpc.health.v1.Health/Check", &unknown), None);
        let state = |state| {
            let request = v1::SetNodeStateRequest { node: 9, state };
            refusal("/tidemark.v1.Cluster/SetNodeState", &request.encode_to_vec())
        };
        assert_eq!(state(3), None);
        assert!(state(4).unwrap().starts_with("value 4 in field"));
    }

    /// INV-66. A method without an access rule cannot be called.
    #[test]
    fn the_request_type_of_every_method_is_known() {
        for path in crate::access::rules::PATHS {
            assert!(Method::of(path).request.is_some(), "add {path} to the schema");
        }
    }

    /// INV-66.
    #[test]
    fn only_many_elements_are_an_excess() {
        let excess = |message: &[u8]| {
            let mut meter = MessageMeter::new(Method::of("/tidemark.v1.Data/Write"));
            meter.measure(&framed(message)).unwrap();
            meter.excess_bytes()
        };
        assert_eq!(excess(&write(&[LARGE_ELEMENTS - 1], vec![0; LARGE_BYTES])), 0);
        assert_eq!(excess(&write(&[LARGE_ELEMENTS], Vec::new())), ELEMENT_BYTES);
    }

    #[test]
    fn a_field_that_overruns_its_message_is_rejected() {
        for message in [&[0x12, 2, 0x12, 3, 0, 0, 0][..], &[0x12], &[0x20, 0x80], &[0x13, 0x14]] {
            assert_eq!(
                measure(&framed(message), 1).unwrap_err().reason(),
                Reason::MessageMalformed
            );
        }
    }

    #[test]
    fn a_declared_length_counts_before_its_bytes_arrive() {
        assert_eq!(measure(&[0, 1, 0, 0, 0], 5), Ok((1 << 24, 0)));
    }

    /// INV-66.
    #[test]
    fn arrow_data_counts_with_its_copies() {
        let mut meter = MessageMeter::new(Method::of(&format!("{FLIGHT_PATH}DoPut")));
        meter.measure(&[0, 1, 0, 0, 0]).unwrap();
        assert_eq!(meter.peak_bytes(), (2 << 24) + PACKING_BYTES);
    }

    proptest! {
        #[test]
        fn valid_messages_are_measured_exactly_however_they_are_cut(
            rows in prop::collection::vec(0..20_usize, 0..10),
            packed in prop::collection::vec(any::<u8>(), 0..200),
            chunk in 1..300_usize,
        ) {
            let message = write(&rows, packed);
            let elements = rows.len() + rows.iter().sum::<usize>();
            let stream = [framed(&message), framed(&[]), framed(&message)].concat();
            prop_assert_eq!(measure(&stream, chunk), Ok((message.len() + elements * ELEMENT_BYTES, 3)));
        }

        #[test]
        fn no_bytes_hide_elements_from_the_meter(
            message in prop::collection::vec(prop_oneof![Just(0x12_u8), 0..6_u8, any::<u8>()], 0..24),
        ) {
            let measured = measure(&framed(&message), 3);
            if let (Ok((peak, _)), Ok(request)) = (measured, v1::WriteRequest::decode(&message[..])) {
                let elements: usize = request.rows.iter().map(|row| 1 + row.mutations.len()).sum();
                prop_assert_eq!(peak, message.len() + elements * ELEMENT_BYTES);
            }
        }
    }
}
