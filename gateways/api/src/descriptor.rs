//! Checks a protobuf request against the definition, before it is decoded.

use millrace_client::Result;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

use crate::{DESCRIPTOR, malformed};

pub struct Schema(FileDescriptorProto);

impl Default for Schema {
    fn default() -> Self {
        Self(FileDescriptorSet::decode(DESCRIPTOR).expect("it was generated").file.remove(0))
    }
}

impl Schema {
    /// Counts the entries of all lists in the request of a gRPC method. Refuses an unknown field, which
    /// the decoder would skip: it may be a condition from a newer client.
    pub(crate) fn count_items(&self, method: &str, body: &[u8]) -> Result<usize> {
        let method = self.0.service[0].method.iter().find(|known| known.name() == method);
        self.count_in(self.message_type(method.expect("the method is defined").input_type()), body)
    }

    /// The recursion is shallow, because no message can contain itself.
    fn count_in(&self, message: &DescriptorProto, mut rest: &[u8]) -> Result<usize> {
        let invalid = || malformed("the request is not a protobuf message");
        let mut count = 0;
        while !rest.is_empty() {
            let (number, kind) = decode_key(&mut rest).map_err(|_| invalid())?;
            let Some(field) = message.field.iter().find(|field| field.number() as u32 == number)
            else {
                let name = message.name();
                return Err(malformed(format!("this node does not know field {number} of {name}")));
            };
            count += usize::from(field.label() == Label::Repeated);
            if (field.r#type(), kind) == (Type::Message, WireType::LengthDelimited) {
                let bytes = decode_varint(&mut rest).map_err(|_| invalid())? as usize;
                let inner = rest.split_off(..bytes).ok_or_else(invalid)?;
                count += self.count_in(self.message_type(field.type_name()), inner)?;
            } else {
                skip_field(kind, number, &mut rest, DecodeContext::default())
                    .map_err(|_| invalid())?;
            }
        }
        Ok(count)
    }

    fn message_type(&self, full_name: &str) -> &DescriptorProto {
        let name = full_name.strip_prefix(".millrace.v1.");
        let found = self.0.message_type.iter().find(|message| message.name.as_deref() == name);
        found.expect("all messages are in one file")
    }
}

#[test]
fn an_unknown_field_is_refused_at_any_depth() {
    let field = |number, inner: Vec<u8>| {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(number, &inner, &mut bytes);
        bytes
    };
    let schema = Schema::default();
    let mut known = field(1, Vec::new());
    let mut unknown = field(99, Vec::new());
    for (depth, name) in ["TransactRequest", "Event", "Header"].into_iter().enumerate() {
        assert_eq!(schema.count_items("Transact", &known).unwrap(), depth);
        let error = schema.count_items("Transact", &unknown).unwrap_err();
        assert!(error.detail().ends_with(&format!("field 99 of {name}")), "{error}");
        // Both `appends` and `headers`.
        known = field(15, known);
        unknown = field(15, unknown);
    }
}
