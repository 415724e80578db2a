//! The conversion of gRPC messages to JSON, with little memory beside the text.
//!
//! The library decodes a message into a tree of several times its size, so it gets only small ones.
//! Of a large message this module writes the braces, and passes on one field at a time. A message
//! may therefore also arrive in parts, which end between two fields.

use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};

use super::json::descriptor;
use super::methods::Route;
use crate::budget::json_bytes;
use crate::error::{Error, Result};
use crate::limits::FRAME_BYTES;
use crate::wire::PREFIX_BYTES;

/// The conversion of the messages of one response.
#[derive(Clone)]
pub(super) struct Printer {
    route: &'static Route,
    /// The messages that have begun and not ended, from the outermost on.
    open: Vec<Object>,
}

/// A message that is converted field by field.
#[derive(Clone)]
struct Object {
    kind: MessageDescriptor,
    /// The bytes of the fields that have not begun.
    bytes_left: usize,
    last_field: Option<FieldDescriptor>,
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::Internal(error.to_string())
}

impl Printer {
    pub(super) const fn new(route: &'static Route) -> Self {
        Self {
            route,
            open: Vec::new(),
        }
    }

    pub(super) const fn is_within_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the text for the next bytes of the response.
    pub(super) fn text_of(&mut self, mut bytes: Bytes) -> Result<Vec<u8>> {
        let output = descriptor(self.route)?.output();
        let (before, after) = if self.route.method.is_stream() {
            ("{\"result\":", "}\n")
        } else {
            ("", "")
        };
        let mut text = Vec::with_capacity(json_bytes(bytes.len()));
        while !bytes.is_empty() {
            let begun = if let Some(object) = self.open.last_mut() {
                object.write_field(&mut bytes, &mut text)?
            } else {
                text.extend(before.bytes());
                let length = bytes.split_to(PREFIX_BYTES).split_off(1).get_u32() as usize;
                Object::begin(output.clone(), length, &mut bytes, &mut text)?
            };
            self.open.extend(begun);
            while let Some(object) = self.open.pop_if(|object| object.bytes_left == 0) {
                object.end_list(&mut text);
                text.push(b'}');
            }
            if self.open.is_empty() {
                text.extend(after.bytes());
            }
        }
        text.shrink_to_fit();
        Ok(text)
    }
}

impl Object {
    /// Writes the message that has the next `length` bytes. If it is large or incomplete, this
    /// writes only its start, and returns it.
    fn begin(
        kind: MessageDescriptor,
        length: usize,
        bytes: &mut Bytes,
        text: &mut Vec<u8>,
    ) -> Result<Option<Self>> {
        if length <= bytes.len().min(FRAME_BYTES) {
            write_object(kind, bytes.split_to(length), text)?;
            return Ok(None);
        }
        text.push(b'{');
        Ok(Some(Self {
            kind,
            bytes_left: length,
            last_field: None,
        }))
    }

    /// Writes the next field, or element of a list. Returns the message that it begins, if any.
    fn write_field(&mut self, bytes: &mut Bytes, text: &mut Vec<u8>) -> Result<Option<Self>> {
        let mut rest = &bytes[..];
        let (number, wire_type) = decode_key(&mut rest).map_err(internal)?;
        // The API has no numbers of a fixed size, so this is the value or its length.
        let varint = decode_varint(&mut rest).map_err(internal)?;
        let length = match wire_type {
            WireType::LengthDelimited => varint as usize,
            _ => 0,
        };
        let head_bytes = bytes.len() - rest.len();
        let field = self.kind.get_field(number);
        let field = field.ok_or_else(|| internal("a response has an unknown field"))?;
        self.bytes_left -= head_bytes + length;
        self.write_name(&field, text);
        if let Kind::Message(kind) = field.kind() {
            bytes.advance(head_bytes);
            return Self::begin(kind, length, bytes, text);
        }
        // The library writes only messages, so the value is cut out of `{"name":value}`.
        let start = text.len();
        write_object(self.kind.clone(), bytes.split_to(head_bytes + length), text)?;
        let bracket = usize::from(field.is_list());
        text.truncate(text.len() - "}".len() - bracket);
        text.drain(start..start + "{\"\":".len() + field.name().len() + bracket);
        Ok(None)
    }

    /// Writes what precedes a value. The elements of a list are adjacent.
    fn write_name(&mut self, field: &FieldDescriptor, text: &mut Vec<u8>) {
        if self.last_field.as_ref() == Some(field) {
            text.push(b',');
            return;
        }
        self.end_list(text);
        if self.last_field.replace(field.clone()).is_some() {
            text.push(b',');
        }
        let bracket = if field.is_list() { "[" } else { "" };
        text.extend(format!("\"{}\":{bracket}", field.name()).bytes());
    }

    fn end_list(&self, text: &mut Vec<u8>) {
        if self
            .last_field
            .as_ref()
            .is_some_and(FieldDescriptor::is_list)
        {
            text.push(b']');
        }
    }
}

fn write_object(kind: MessageDescriptor, message: Bytes, text: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(kind, message).map_err(internal)?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(text), &options);
    written.map_err(internal)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::super::methods::ROUTES;
    use super::*;
    use crate::wire::response_op::Response;
    use crate::wire::{
        KeyValue, LeaseTimeToLiveResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
        put_message,
    };

    /// Asserts that the printer writes the same text as the library.
    fn assert_printed(method: &str, message: &impl Message) {
        let route = ROUTES.iter().find(|route| route.name == method);
        let route = route.expect("a route");
        let kind = descriptor(route).expect("a method").output();
        let (mut expected, mut bytes) = (Vec::new(), Vec::new());
        write_object(kind, message.encode_to_vec().into(), &mut expected).expect("JSON");
        put_message(message, &mut bytes);
        let mut printer = Printer::new(route);
        assert!(printer.text_of(bytes.into()) == Ok(expected));
        assert!(!printer.is_within_message());
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        let lengths = prop_oneof![0..4usize, FRAME_BYTES - 20..FRAME_BYTES + 20];
        lengths.prop_map(|length| vec![b'['; length].into())
    }

    fn range() -> impl Strategy<Value = Response> {
        let key_value = (bytes(), -1..2i64).prop_map(|(value, lease)| KeyValue {
            value,
            lease,
            ..KeyValue::default()
        });
        let fields = (prop::collection::vec(key_value, 0..3), any::<bool>());
        fields.prop_map(|(kvs, more)| {
            let (header, count) = (more.then(ResponseHeader::default), kvs.len() as i64);
            Response::ResponseRange(RangeResponse {
                header,
                kvs,
                more,
                count,
            })
        })
    }

    fn txn(responses: Vec<Response>) -> TxnResponse {
        let op = |response| ResponseOp {
            response: Some(response),
        };
        TxnResponse {
            header: None,
            succeeded: responses.len() > 1,
            responses: responses.into_iter().map(op).collect(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_large_message_has_the_text_that_the_library_would_write(
            outer in prop::collection::vec(range(), 0..3),
            inner in prop::collection::vec(range(), 0..3),
            keys in prop::collection::vec(bytes(), 0..4),
        ) {
            let nested = [Response::ResponseTxn(txn(inner))];
            assert_printed("Txn", &txn(nested.into_iter().chain(outer).collect()));
            let lease = LeaseTimeToLiveResponse { ttl: -1, keys, ..Default::default() };
            assert_printed("LeaseTimeToLive", &lease);
        }
    }
}
