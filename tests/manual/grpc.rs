//! Generates the reference of gRPC services and error reasons from the `.proto` descriptors.

use catena_proto::errors::Reason;
use catena_proto::{redirect, wire};
use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};

use crate::manual::generated::{check, code, table};

// Field numbers in `descriptor.proto`. A comment is addressed by a path of numbers and indexes.
const FILE_ENUM: i32 = 5;
const FILE_SERVICE: i32 = 6;
const ENUM_VALUE: i32 = 2;
const SERVICE_METHOD: i32 = 2;

fn comment(file: &FileDescriptorProto, path: &[i32]) -> String {
    let locations = file.source_code_info.iter().flat_map(|info| &info.location);
    let text: String = locations
        .filter(|location| location.path == path)
        .flat_map(|location| [location.leading_comments(), location.trailing_comments()])
        .collect();
    text.lines()
        .map(str::trim)
        .collect::<Vec<_>>()
        .join("\n")
        .trim()
        .to_owned()
}

fn signature(method: &MethodDescriptorProto) -> [String; 2] {
    [
        (method.client_streaming(), method.input_type()),
        (method.server_streaming(), method.output_type()),
    ]
    .map(|(streams, message)| {
        let stream = if streams { "stream " } else { "" };
        code(format!(
            "{stream}{}",
            message.trim_start_matches(".catena.v1.")
        ))
    })
}

fn services(files: &[FileDescriptorProto]) -> String {
    let mut text = String::new();
    for file in files {
        for (index, service) in (0..).zip(&file.service) {
            let rows = (0..).zip(&service.method).map(|(at, method)| {
                let [request, response] = signature(method);
                let about = comment(file, &[FILE_SERVICE, index, SERVICE_METHOD, at]);
                [code(method.name()), request, response, about]
            });
            text += &format!(
                "### {}.{}\n\n{}\n\nDefined in [`{name}`](../../proto/proto/{name}).\n\n{}\n",
                file.package(),
                service.name(),
                comment(file, &[FILE_SERVICE, index]),
                table(["Method", "Request", "Response", "Description"], rows),
                name = file.name(),
            );
        }
    }
    text
}

fn describe(files: &[FileDescriptorProto], reason: Reason) -> String {
    let name = format!("REASON_{}", reason.as_str());
    for file in files {
        for (index, values) in (0..).zip(&file.enum_type) {
            if let Some((at, _)) = (0..)
                .zip(&values.value)
                .find(|(_, value)| value.name() == name)
            {
                return comment(file, &[FILE_ENUM, index, ENUM_VALUE, at]);
            }
        }
    }
    panic!("{name} is in no .proto file");
}

/// Returns the name of a status code as the gRPC specification spells it.
fn status_name(status: tonic::Code) -> String {
    let mut name = String::new();
    for letter in format!("{status:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    code(name)
}

#[test]
fn the_grpc_reference_matches_the_descriptors() {
    let files = FileDescriptorSet::decode(wire::DESCRIPTORS)
        .expect("valid descriptors")
        .file;
    let header = ["Reason", "Status code", "Meaning"];
    let node = Reason::ALL.iter().map(|&reason| {
        [
            code(reason.as_str()),
            status_name(reason.code()),
            describe(&files, reason),
        ]
    });
    let master = [
        (
            redirect::not_leader(None),
            "This master is not the leader. Retry at `leader_addr` in the metadata, or later if \
             it is absent.",
        ),
        (
            redirect::change_refused(""),
            "A rule or the current state forbids the change.",
        ),
        (
            redirect::no_such(""),
            "The chain, node or master does not exist.",
        ),
    ]
    .map(|(status, meaning)| {
        let reason = redirect::reason_of(&status).expect("the status has a reason");
        [code(reason), status_name(status.code()), meaning.to_owned()]
    });
    check(
        "docs/reference/grpc-and-errors.md",
        &[
            ("node errors", table(header, node)),
            ("master errors", table(header, master)),
            ("services", services(&files)),
        ],
    );
}
