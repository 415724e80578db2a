//! The JSON gateway: Protobuf's JSON mapping around the same handlers as gRPC.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use catena_shares::Party;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MethodDescriptor};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::Code;
use tonic::codegen::http::StatusCode;

use super::methods::Route;
use super::printer::Printer;
use crate::budget::{Budget, Chunk};
use crate::error::{Error, Result};
use crate::limits::{FRAME_BYTES, TXN_PARTS_MAX};
use crate::wire::DESCRIPTORS;

/// Maximum values in a request, which is enough for every field of the largest transaction.
const VALUES_MAX: usize = 16 * TXN_PARTS_MAX;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap_or_default());

/// The large requests and responses that are converted at a time. More threads would be no faster,
/// and would take the processors from the async workers.
static CONVERSIONS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(processors()));
/// Those of them that are chunks of streams. One put can wake thousands of watches, which must leave
/// processors to the other calls.
static STREAM_CONVERSIONS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(processors().div_ceil(2)));

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(super) fn descriptor(route: &Route) -> Result<MethodDescriptor> {
    let service = POOL
        .services()
        .find(|service| service.full_name() == route.service);
    let method =
        service.and_then(|service| service.methods().find(|method| method.name() == route.name));
    method.ok_or_else(|| Error::Internal(format!("{} has no descriptor", route.name)))
}

pub(super) fn malformed(error: &serde_json::Error) -> Error {
    // The error may quote a value of any length.
    let mut why = error.to_string();
    why.truncate(why.floor_char_boundary(200));
    Error::Invalid(format!(
        "the request is not the JSON of this method, with keys and values in base64: {why}"
    ))
}

/// Runs a conversion, and a large one on a thread of its own.
async fn convert<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if bytes <= FRAME_BYTES {
        return work();
    }
    let permit = CONVERSIONS.acquire().await;
    let converting = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    let converted = converting.await;
    converted.map_err(|error| Error::Internal(error.to_string()))?
}

/// Removes what etcd ignores: unknown fields, and line breaks in base64. The library's option for
/// unknown fields would also ignore an unknown name of an enum, and so change a comparison.
fn clean(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| clean(item, kind)),
        (Value::String(text), Kind::Bytes) => text.retain(|char| !matches!(char, '\r' | '\n')),
        (Value::Object(fields), Kind::Message(message)) => fields.retain(|name, value| {
            let field = message.get_field_by_name(name);
            let field = field.or_else(|| message.get_field_by_json_name(name));
            field.map(|field| clean(value, &field.kind())).is_some()
        }),
        _ => {}
    }
}

/// Converts a request to Protocol Buffers.
pub(super) async fn parse(route: &'static Route, text: Vec<u8>) -> Result<Bytes> {
    if text.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    convert(text.len(), move || {
        let values = text.iter().filter(|byte| matches!(byte, b'{' | b','));
        if values.count() > VALUES_MAX {
            return Err(Error::TooManyOps);
        }
        let input = descriptor(route)?.input();
        let mut request = serde_json::from_slice(&text).map_err(|error| malformed(&error))?;
        clean(&mut request, &Kind::Message(input.clone()));
        let message = DynamicMessage::deserialize(input, request);
        Ok(message
            .map_err(|error| malformed(&error))?
            .encode_to_vec()
            .into())
    })
    .await
}

async fn print(printer: &mut Printer, Chunk { bytes, charge }: Chunk) -> Result<Chunk> {
    let mut moved = printer.clone();
    let printing = convert(bytes.len(), move || Ok((moved.text_of(bytes)?, moved)));
    let text;
    (text, *printer) = printing.await?;
    Ok(charge.holding(text))
}

/// Returns the body of a unary response.
pub(super) async fn unary(route: &'static Route, chunk: Chunk) -> Result<Chunk> {
    print(&mut Printer::new(route), chunk).await
}

/// Returns the body of a large response, or that of a streaming call: one object per line, and the
/// error as the last. An error within an object aborts the body.
pub(super) fn stream(
    route: &'static Route,
    chunks: BoxStream<'static, Result<Chunk>>,
    budget: Arc<Budget>,
) -> BoxStream<'static, Result<Chunk>> {
    let next = move |state: Option<(BoxStream<'static, Result<Chunk>>, Printer)>| {
        let budget = Arc::clone(&budget);
        async move {
            let (mut chunks, mut printer) = state?;
            let printed = match chunks.next().await? {
                Ok(chunk) if chunk.bytes.len() > FRAME_BYTES => {
                    let _permit = STREAM_CONVERSIONS.acquire().await;
                    print(&mut printer, chunk).await
                }
                Ok(chunk) => print(&mut printer, chunk).await,
                failed => failed,
            };
            Some(match printed {
                Ok(chunk) => (Ok(chunk), Some((chunks, printer))),
                Err(error) if printer.is_within_message() => (Err(error), None),
                Err(error) => (
                    Ok(budget.charge(Party::NODE).holding(stream_error(&error))),
                    None,
                ),
            })
        }
    };
    futures::stream::unfold(Some((chunks, Printer::new(route))), next).boxed()
}

pub(super) fn unary_error(error: &Error) -> String {
    let message = error.to_string();
    json!({"error": message, "code": error.code() as i32, "message": message}).to_string()
}

pub(super) fn stream_error(error: &Error) -> String {
    let status = http_status(error);
    let error = json!({
        "grpc_code": error.code() as i32,
        "http_code": status.as_u16(),
        "message": error.to_string(),
        "http_status": status.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error }))
}

pub(super) const fn http_status(error: &Error) -> StatusCode {
    match error.code() {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::super::methods::ROUTES;
    use super::*;

    #[test]
    fn the_routes_are_the_methods_of_the_proto_file() {
        for route in ROUTES {
            let method = descriptor(route).expect(route.name);
            assert_eq!(method.is_server_streaming(), route.method.is_stream());
        }
        let methods = POOL.services().map(|service| service.methods().len());
        assert_eq!(methods.sum::<usize>(), ROUTES.len());
    }
}
