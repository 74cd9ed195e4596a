//! Responses and errors: in gRPC's form, or one line of JSON for each.

use std::convert::Infallible;

use api::Encoding;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use common::Class;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use millrace_client::{Code, Error, Result};
use serde_json::json;

use super::budget::Budget;
use super::counts::OpenCall;
use super::framing::{Framing, GRPC_ENCODING};

/// A detail may quote the request, and gRPC clients limit the size of trailers.
const DETAIL_BYTES_MAX: usize = 1024;

pub(super) type Messages = BoxStream<'static, Result<Bytes>>;

pub(super) fn single(framing: Framing, budget: &Budget, message: &[u8]) -> Response {
    let data = budget.attach(framing.frame(message));
    let response = match framing.encoding {
        Encoding::Protobuf => of_frames(
            framing.encoding,
            stream::iter([Frame::data(data), Frame::trailers(trailers(None))]),
        ),
        Encoding::Json => of_type("application/json", data.into()),
    };
    with_codec(framing, response)
}

pub(super) fn stream(
    mut framing: Framing,
    budget: Budget,
    messages: Messages,
    call: OpenCall,
) -> Response {
    let encoding = framing.encoding;
    // Some HTTP libraries stop after the first of several gzip members.
    framing.compresses_response &= encoding == Encoding::Protobuf;
    let frames = stream::unfold(Some((messages, budget, call, None)), move |open| async move {
        let (mut messages, budget, call, unsent) = open?;
        drop(unsent);
        let error = match framing.in_time(messages.next()).await {
            Some(Some(Ok(message))) => {
                let data = budget.attach(framing.frame(&message));
                // HTTP/2 may send all of it, and then wait for its window.
                let unsent = Some(budget.unsent());
                return Some((Frame::data(data), Some((messages, budget, call, unsent))));
            }
            Some(end) => end.and_then(Result::err),
            None => return Some((Frame::trailers(deadline_trailers()), None)),
        };
        call.end(error.as_ref());
        let last = match encoding {
            Encoding::Protobuf => Frame::trailers(trailers(error.as_ref())),
            Encoding::Json => Frame::data(error_line(&error?).into()),
        };
        Some((last, None))
    });
    let mut response = of_frames(encoding, frames.fuse());
    // Otherwise nginx holds lines back until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    with_codec(framing, response)
}

pub(super) fn deadline_exceeded() -> Response {
    let mut response = of_type("application/grpc", Body::empty());
    response.headers_mut().extend(deadline_trailers());
    response
}

pub(super) fn error(
    encoding: Encoding,
    error: &Error,
    challenge: Option<&'static str>,
) -> Response {
    if encoding == Encoding::Protobuf {
        let mut response = of_type("application/grpc", Body::empty());
        response.headers_mut().extend(trailers(Some(error)));
        return response;
    }
    let mut response = of_type("application/json", error_line(error).into());
    *response.status_mut() = statuses(error).1;
    if let Some(challenge) = challenge.filter(|_| response.status() == StatusCode::FORBIDDEN) {
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    }
    response
}

fn with_codec(framing: Framing, mut response: Response) -> Response {
    if framing.compresses_response {
        let name =
            if framing.encoding == Encoding::Json { "content-encoding" } else { GRPC_ENCODING };
        response.headers_mut().insert(name, HeaderValue::from_static("gzip"));
    }
    response
}

/// Without a code of ours, so that clients treat it like their own timer: a write may have committed.
fn deadline_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let status = tonic::Status::deadline_exceeded("the call's deadline has passed");
    status.add_header(&mut trailers).expect("the message is ASCII");
    trailers
}

fn of_frames(
    encoding: Encoding,
    frames: impl Stream<Item = Frame<Bytes>> + Send + 'static,
) -> Response {
    let kind = if encoding == Encoding::Json { "application/x-ndjson" } else { "application/grpc" };
    of_type(kind, Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))))
}

fn of_type(kind: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn trailers(error: Option<&Error>) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let mut add =
        |name: &'static str, value| trailers.insert(name, HeaderValue::from_static(value));
    let Some(error) = error else {
        add("grpc-status", "0");
        return trailers;
    };
    let flag = |is_set| if is_set { "true" } else { "false" };
    add("millrace-code", error.code().name());
    add("millrace-retryable", flag(error.is_retryable()));
    add("millrace-outcome-unknown", flag(error.is_outcome_unknown()));
    let status = tonic::Status::new(
        statuses(error).0,
        format!("{}: {}", error.code().name(), detail(error)),
    );
    status.add_header(&mut trailers).expect("the message is percent-encoded");
    trailers
}

fn error_line(error: &Error) -> String {
    let error = json!({
        "code": error.code().name(),
        "detail": detail(error),
        "retryable": error.is_retryable(),
        "outcome_unknown": error.is_outcome_unknown(),
    });
    format!("{}\n", json!({"error": error}))
}

fn detail(error: &Error) -> &str {
    &error.detail()[..error.detail().floor_char_boundary(DETAIL_BYTES_MAX)]
}

const fn statuses(error: &Error) -> (tonic::Code, StatusCode) {
    use tonic::Code as Grpc;
    match (error.code(), error.code().class()) {
        // Not `unavailable`, which proxies and clients retry by themselves.
        _ if error.is_outcome_unknown() => (Grpc::Unknown, StatusCode::INTERNAL_SERVER_ERROR),
        (Code::PermissionDenied, _) => (Grpc::PermissionDenied, StatusCode::FORBIDDEN),
        (Code::UnknownStream | Code::UnknownCursor, _) => (Grpc::NotFound, StatusCode::NOT_FOUND),
        (Code::Unsupported, _) => (Grpc::Unimplemented, StatusCode::NOT_IMPLEMENTED),
        (Code::Overloaded, _) => (Grpc::ResourceExhausted, StatusCode::TOO_MANY_REQUESTS),
        (Code::TransactionTooLarge, _) => (Grpc::InvalidArgument, StatusCode::PAYLOAD_TOO_LARGE),
        (Code::Trimmed | Code::AbandonedVersion, _) => (Grpc::OutOfRange, StatusCode::GONE),
        (_, Class::FixRequest) => (Grpc::InvalidArgument, StatusCode::BAD_REQUEST),
        (_, Class::Retry) => (Grpc::Aborted, StatusCode::CONFLICT),
        (_, Class::Wait | Class::Fenced) => (Grpc::Unavailable, StatusCode::SERVICE_UNAVAILABLE),
        (_, Class::Corrupt) => (Grpc::DataLoss, StatusCode::INTERNAL_SERVER_ERROR),
        (_, Class::Internal) => (Grpc::Internal, StatusCode::INTERNAL_SERVER_ERROR),
    }
}
