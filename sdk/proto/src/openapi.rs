//! Describes the API's JSON form in OpenAPI 3.1, with the comments of the definition.

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, MethodDescriptorProto,
};
use serde_json::{Map, Value, json};

/// Field numbers of `descriptor.proto`, which form the path of a comment.
const MESSAGE: i32 = 4;
const SERVICE: i32 = 6;
const MEMBER: i32 = 2;

const ERROR_STATUSES: [u16; 11] = [400, 401, 403, 404, 409, 410, 413, 429, 500, 501, 503];

pub(crate) fn document(file: &FileDescriptorProto) -> Value {
    let paths = (0..).zip(&file.service[0].method).map(|(index, method)| {
        let post = described(operation(method), file, &[SERVICE, 0, MEMBER, index]);
        (route(method.name()), json!({"post": post}))
    });
    let mut schemas = own_schemas();
    for (index, message) in (0..).zip(&file.message_type) {
        schemas[message.name()] = described(object(file, index, message), file, &[MESSAGE, index]);
    }
    for choices in &file.enum_type {
        let names = Vec::from_iter(choices.value.iter().map(|choice| choice.name()));
        schemas[choices.name()] = json!({"type": "string", "enum": names});
    }
    let error = json!({
        "description": "The call has stored nothing, unless `outcome_unknown` is true.",
        "content": {"application/json": {"schema": reference("Error")}},
    });
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Millrace", "version": "1"},
        "security": [{}, {"password": []}],
        "paths": Map::from_iter(paths),
        "components": {
            "schemas": schemas,
            "responses": {"Error": error},
            "securitySchemes": {"password": {"type": "http", "scheme": "basic"}},
        },
    })
}

fn operation(method: &MethodDescriptorProto) -> Value {
    let output = reference(method.output_type());
    let success = if method.server_streaming() {
        let line = json!({"anyOf": [output, reference("Error")]});
        let content = json!({"application/x-ndjson": {"schema": line}});
        json!({"description": "One object on each line.", "content": content})
    } else {
        json!({"description": "The response.", "content": {"application/json": {"schema": output}}})
    };
    let mut responses = json!({"200": success});
    for status in ERROR_STATUSES {
        responses[status.to_string()] = json!({"$ref": "#/components/responses/Error"});
    }
    json!({
        "operationId": method.name(),
        "requestBody": {
            "required": true,
            "content": {"application/json": {"schema": reference(method.input_type())}},
        },
        "responses": responses,
    })
}

fn object(file: &FileDescriptorProto, index: i32, message: &DescriptorProto) -> Value {
    let properties = (0..).zip(&message.field).map(|(member, field)| {
        let schema = described(field_schema(field), file, &[MESSAGE, index, MEMBER, member]);
        (field.name().to_owned(), schema)
    });
    json!({"type": "object", "properties": Map::from_iter(properties)})
}

fn field_schema(field: &FieldDescriptorProto) -> Value {
    let one = match field.r#type() {
        Type::Bool => json!({"type": "boolean"}),
        Type::String => json!({"type": "string"}),
        Type::Uint32 => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
        Type::Bytes => reference("Bytes"),
        Type::Int64 => reference("Int64"),
        Type::Uint64 => reference("Uint64"),
        Type::Message | Type::Enum => reference(field.type_name()),
        other => panic!("{} has the type {other:?}, which has no JSON form yet", field.name()),
    };
    if field.label() == Label::Repeated { json!({"type": "array", "items": one}) } else { one }
}

/// The types that the definition does not name.
fn own_schemas() -> Value {
    let object = |properties: Value| {
        let names = Vec::from_iter(properties.as_object().into_iter().flat_map(Map::keys));
        json!({"type": "object", "required": names, "properties": properties})
    };
    let note = "Requests may also use a number.";
    let number = |pattern| json!({"description": note, "type": "string", "pattern": pattern});
    let (text, flag) = (json!({"type": "string"}), json!({"type": "boolean"}));
    let error = json!({"code": text, "detail": text, "retryable": flag, "outcome_unknown": flag});
    json!({
        "Bytes": {
            "description": "Text if the bytes are UTF-8, and otherwise base64.",
            "oneOf": [text, object(json!({"base64": text}))],
        },
        "Error": object(json!({"error": object(error)})),
        "Int64": number("^-?[0-9]{1,19}$"),
        "Uint64": number("^[0-9]{1,20}$"),
    })
}

fn described(mut item: Value, file: &FileDescriptorProto, path: &[i32]) -> Value {
    let mut locations = file.source_code_info.iter().flat_map(|info| &info.location);
    let location = locations.find(|location| location.path == path);
    if let Some(comment) = location.and_then(|location| location.leading_comments.as_ref()) {
        item["description"] = Vec::from_iter(comment.split_whitespace()).join(" ").into();
    }
    item
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{}", name.trim_start_matches(".millrace.v1."))})
}

/// Such as `/v1/read-stream` for `ReadStream`.
fn route(method: &str) -> String {
    let mut route = "/v1/".to_owned();
    for (index, letter) in method.chars().enumerate() {
        route.extend((index > 0 && letter.is_uppercase()).then_some('-'));
        route.push(letter.to_ascii_lowercase());
    }
    route
}
