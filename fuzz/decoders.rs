//! Fuzz targets for every decoder of external input. Each accepts arbitrary bytes, which it may
//! reject, but must not panic.
//!
//! `cargo fuzz` runs them open-ended, and `tests/compat/decoders.rs` runs them briefly in every
//! test run, on the corpus and on mutations of it. Accepted values must also survive an encode and
//! decode round trip, which finds decoders that merge distinct values or split equal ones.

use bytes::Bytes;
use catena_chainnode::replica::Meta;
use catena_client::plan::watch::{parse_token, token};
use catena_proto::call::{
    BatchCall, Call, CallId, GetCall, GetResponse, RoutesPage, ScanCall, ScanPage,
};
use catena_proto::codec::Frame;
use catena_proto::config::ClusterConfig;
use catena_proto::conversion::chain::{LinkOpen, page_checksum};
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::conversion::frames::{Calls, LinkFrame, Responses, put_response};
use catena_proto::conversion::pipe;
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::ids::{Epoch, Incarnation, Origin, Seq, ShardId};
use catena_proto::limits::PIPE_FRAME_REQUESTS_MAX;
use catena_proto::message::{Body, Message as ChainMessage};
use catena_proto::record::{Group, decode_outcome};
use catena_proto::report::NodeFrame;
use catena_proto::restore::{LoadRowsCall, MirrorRowsCall, RaiseVersionsCall};
use catena_proto::settings::SETTINGS;
use catena_proto::watch::{WatchBatch, WatchCall};
use catena_proto::{snapshot, wire};
use catena_wal::{Disk, Entry, Log, LogOptions, SimDisk};
use prost::Message;

#[path = "../src/config/schema.rs"]
#[allow(dead_code, reason = "only the binary uses the parsed values")]
mod files;
#[path = "resp_request.rs"]
mod resp;
#[path = "table.rs"]
mod table;

pub use self::resp::resp_request;
pub use self::table::table;

/// A fuzz target.
pub type Decoder = fn(&[u8]);

/// All targets, each with its name, which is also that of its corpus directory.
pub const ALL: &[(&str, Decoder)] = &[
    ("link_frame", link_frame),
    ("pipe_frame", pipe_frame),
    ("unary", unary),
    ("scan_page", scan_page),
    ("records", records),
    ("config", config),
    ("delta", delta),
    ("report", report),
    ("watch", watch),
    ("watch_token", watch_token),
    ("log", log),
    ("table", table),
    ("metadata", metadata),
    ("files", files),
    ("resp_request", resp_request),
];

/// Asserts that an accepted value survives a round trip through its wire type.
fn assert_round_trip<T, W>(value: T)
where
    T: Clone + PartialEq + std::fmt::Debug + TryFrom<W>,
    <T as TryFrom<W>>::Error: std::fmt::Debug,
    W: From<T> + Message + Default,
{
    let bytes = W::from(value.clone()).encode_to_vec();
    let again = W::decode(&bytes[..]).expect("it was just encoded");
    assert_eq!(T::try_from(again).expect("it was accepted before"), value);
}

/// Corrects a message's checksums, or no fuzzed input would get past them.
fn fix_checksums(message: &mut wire::ShardMessage) {
    let shard = ShardId::new(message.shard_id);
    match &mut message.body {
        Some(wire::shard_message::Body::Forward(forward)) => {
            for group in &mut forward.groups {
                let origin = Origin {
                    epoch: Epoch::new(group.epoch),
                    incarnation: Incarnation::new(group.incarnation),
                };
                let payload = Group {
                    origin,
                    first: Seq::new(group.first_seq),
                    last: Seq::new(group.last_seq),
                    records: group.records.clone(),
                };
                group.checksum = payload.checksum(shard);
            }
        }
        Some(wire::shard_message::Body::StatePage(page)) => page.checksum = page_checksum(page),
        _ => {}
    }
}

/// Decodes a frame in place, and asserts that the generated decoder agrees.
fn read_link_frame(data: &[u8]) -> Option<LinkFrame> {
    let read = LinkFrame::read(&Bytes::copy_from_slice(data)).ok();
    let generated = wire::LinkFrame::decode(data).ok();
    assert_eq!(read, generated.and_then(|frame| frame.try_into().ok()));
    read
}

/// Fuzzes the frames between nodes.
pub fn link_frame(data: &[u8]) {
    read_link_frame(data);
    let Ok(frame) = wire::LinkFrame::decode(data) else {
        return;
    };
    if let Some(Ok(open)) = frame.open.map(LinkOpen::try_from) {
        assert_round_trip::<LinkOpen, wire::LinkOpen>(open);
    }
    for mut message in frame.messages {
        fix_checksums(&mut message);
        let Ok(message) = ChainMessage::try_from(message) else {
            continue;
        };
        if let Body::Forward(forward) = &message.body {
            for group in &forward.groups {
                let _ = group.decode();
            }
        }
        assert_round_trip::<ChainMessage, wire::ShardMessage>(message.clone());
        let (mut alone, mut written) = (LinkFrame::default(), Frame::default());
        alone.messages.push(message);
        alone.clone().put(&mut written);
        assert_eq!(read_link_frame(&written.to_bytes()), Some(alone));
    }
}

/// Fuzzes the frames between the SDK and a node, in both directions. The in-place decoder must
/// agree with the generated one.
pub fn pipe_frame(data: &[u8]) {
    let frame = Bytes::copy_from_slice(data);
    pipe_calls(&frame);
    pipe_responses(&frame);
}

fn pipe_calls(frame: &Bytes) {
    let read = Calls::of(frame)
        .and_then(|(head, calls)| Ok((head, calls.collect::<Result<Vec<_>, _>>()?)));
    let generated = wire::PipeRequest::decode(&frame[..]).ok();
    let generated = generated.filter(|frame| frame.requests.len() <= PIPE_FRAME_REQUESTS_MAX);
    let generated = generated.map(|mut head| {
        let requests = std::mem::take(&mut head.requests).into_iter();
        let calls = requests.map(|request| (CallId::new(request.id), Call::try_from(request)));
        (head, calls.collect::<Vec<_>>())
    });
    assert_eq!(read.ok(), generated);
    for call in generated
        .into_iter()
        .flat_map(|(_, calls)| calls)
        .flat_map(|(_, call)| call)
    {
        assert_round_trip::<Call, wire::Request>(call);
    }
}

fn pipe_responses(frame: &Bytes) {
    let read = |frame: &Bytes| Responses::of(frame).collect::<Result<Vec<_>, _>>().ok();
    let generated = wire::PipeResponse::decode(&frame[..]).ok().map(|frame| {
        let convert =
            |value: wire::Response| (CallId::new(value.id), pipe::parse_response(value.result));
        frame.responses.into_iter().map(convert).collect::<Vec<_>>()
    });
    assert_eq!(read(frame), generated);
    for (id, response) in generated.unwrap_or_default() {
        let Ok(response) = response else { continue };
        let mut again = Frame::default();
        put_response(&mut again, id, &response);
        assert_eq!(read(&again.to_bytes()), Some(vec![(id, Ok(response))]));
    }
}

/// Fuzzes the messages of the unary gRPC API.
pub fn unary(data: &[u8]) {
    fn read<T, W>(data: &[u8])
    where
        T: Clone + PartialEq + std::fmt::Debug + TryFrom<W>,
        <T as TryFrom<W>>::Error: std::fmt::Debug,
        W: From<T> + Message + Default,
    {
        if let Ok(Ok(value)) = W::decode(data).map(T::try_from) {
            assert_round_trip::<T, W>(value);
        }
    }
    fn write<W>(data: &[u8])
    where
        W: Message + Default,
        WriteOrBatch: TryFrom<W>,
    {
        if let Ok(request) = W::decode(data) {
            let _ = WriteOrBatch::try_from(request);
        }
    }
    write::<wire::PutRequest>(data);
    write::<wire::DeleteRequest>(data);
    write::<wire::CompareAndSwapRequest>(data);
    write::<wire::IncrementRequest>(data);
    write::<wire::AppendRequest>(data);
    write::<wire::BatchRequest>(data);
    read::<BatchCall, wire::BatchRequest>(data);
    read::<LoadRowsCall, wire::LoadRowsRequest>(data);
    read::<MirrorRowsCall, wire::MirrorRowsRequest>(data);
    read::<RaiseVersionsCall, wire::RaiseVersionsRequest>(data);
    read::<GetCall, wire::GetRequest>(data);
    read::<GetResponse, wire::GetResponse>(data);
    read::<ScanCall, wire::ScanRequest>(data);
    let _ = wire::RoutesResponse::decode(data).map(RoutesPage::try_from);
}

/// Fuzzes scan responses.
pub fn scan_page(data: &[u8]) {
    if let Ok(Ok(page)) = wire::ScanResponse::decode(data).map(ScanPage::try_from) {
        assert_round_trip::<ScanPage, wire::ScanResponse>(page);
    }
}

/// Fuzzes record groups as logs and links carry them. The first byte sets the expected count.
pub fn records(data: &[u8]) {
    let _ = decode_outcome(&mut Bytes::copy_from_slice(data));
    let Some((count, records)) = data.split_first() else {
        return;
    };
    let first = Seq::new(7);
    let group = Group {
        origin: Origin {
            epoch: Epoch::new(1),
            incarnation: Incarnation::new(1),
        },
        first,
        last: first.plus(u64::from(*count)),
        records: Bytes::copy_from_slice(records),
    };
    let Ok(decoded) = group.decode() else {
        return;
    };
    assert_eq!(group.views().count(), decoded.len());
    group.views().for_each(|view| _ = view.wall_ms());
    if group.is_skip() {
        // Any part of a skip has the same record, at its own end.
        let parts = [group.prefix_to(first), group.suffix_after(first)];
        for part in parts.into_iter().flat_map(|part| part.expect("whole")) {
            let record = decoded[0].1.clone();
            assert_eq!(part.decode().expect("whole"), [(part.last, record)]);
        }
        return;
    }
    assert_eq!(decoded.len() as u64, group.count());
    // Splitting the group at any seq preserves its records.
    for (seq, _) in &decoded {
        let parts = [group.prefix_to(*seq), group.suffix_after(*seq)];
        let parts = parts.into_iter().flat_map(|part| part.expect("whole"));
        let joined: Vec<_> = parts.flat_map(|p| p.decode().expect("whole")).collect();
        assert_eq!(joined, decoded);
    }
}

/// Fuzzes config snapshots, from disk or the snapshot store, with a corrected checksum.
pub fn config(data: &[u8]) {
    let _ = snapshot::decode(&Bytes::copy_from_slice(data), None);
    let mut whole = snapshot::encode(&ClusterConfig::empty(catena_proto::ids::ClusterId::new(1)));
    let mut bytes = whole.split_to(8).to_vec();
    bytes.extend(crc32fast::hash(data).to_le_bytes());
    bytes.extend(data);
    if let Ok(config) = snapshot::decode(&bytes.into(), None) {
        let again = snapshot::decode(&snapshot::encode(&config), Some(config.cluster));
        assert_eq!(again, Ok(config));
    }
}

/// Fuzzes the config deltas that masters push.
pub fn delta(data: &[u8]) {
    let Ok(Ok(parsed)) = wire::Delta::decode(data).map(ParsedDelta::try_from) else {
        return;
    };
    let again = ParsedDelta::try_from(wire::Delta::from(&parsed.delta)).expect("accepted before");
    assert_eq!((again.delta, again.refused.len()), (parsed.delta, 0));
}

/// Fuzzes the frames that nodes send to masters.
pub fn report(data: &[u8]) {
    if let Ok(Ok(frame)) = wire::NodeFrame::decode(data).map(NodeFrame::try_from) {
        assert_round_trip::<NodeFrame, wire::NodeFrame>(frame);
    }
}

/// Fuzzes watch requests and responses.
pub fn watch(data: &[u8]) {
    if let Ok(Ok(call)) = wire::WatchRequest::decode(data).map(WatchCall::try_from) {
        assert_round_trip::<WatchCall, wire::WatchRequest>(call);
    }
    if let Ok(Ok(batch)) = wire::WatchResponse::decode(data).map(WatchBatch::try_from) {
        assert_round_trip::<WatchBatch, wire::WatchResponse>(batch);
    }
}

/// Fuzzes watch resume tokens, with a corrected checksum.
pub fn watch_token(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let _ = parse_token(text);
    let whole = format!("{text}_{:08x}", crc32fast::hash(text.as_bytes()));
    if let Ok((Some(of), positions)) = parse_token(&whole) {
        let again = parse_token(&token(of, positions.iter().copied()));
        assert_eq!(again, Ok((Some(of), positions)));
    }
}

/// Fuzzes log recovery. Each five bytes of input overwrite one byte of a valid log: file, offset
/// and value. The log may fail to open, but must never return data that was not written.
pub fn log(data: &[u8]) {
    const SHARD: ShardId = ShardId::new(3);
    let options = LogOptions {
        segment_bytes: 4096,
        ..LogOptions::new(7)
    };
    let payload = |seq: u64| Bytes::from(format!("record {seq} ").repeat(9));
    let (mut log, _) = Log::open(SimDisk::default(), options).expect("an empty disk");
    for seq in 1..=40 {
        let origin = Origin {
            epoch: Epoch::new(1 + seq / 20),
            incarnation: Incarnation::new(1),
        };
        let mut entries = vec![Entry::Group {
            shard: SHARD,
            origin,
            first: Seq::new(seq),
            last: Seq::new(seq),
            records: payload(seq),
        }];
        if seq % 16 == 0 {
            let blob = Bytes::from_static(b"metadata");
            entries.push(Entry::Meta { shard: SHARD, blob });
        }
        log.append(&entries).expect("the disk has space");
        log.sync().expect("the fsync succeeds");
    }
    let mut disk = log.into_disk();
    let files = disk.list().expect("files");
    for edit in data.as_chunks::<5>().0 {
        let (file, len) = &files[usize::from(edit[0]) % files.len()];
        let at = u64::from(u32::from_le_bytes([edit[1], edit[2], edit[3], 0])) % len;
        disk.write_at(file, at, &edit[4..]).expect("inside");
    }
    let Ok((log, found)) = Log::open(disk, options) else {
        return;
    };
    let Some(shard) = found.shards.get(&SHARD) else {
        return;
    };
    let mut next = shard.start.next();
    // A failed read is corruption detected late, which is acceptable. Wrong data is not.
    while next <= shard.end
        && let Ok(groups) = log.read(SHARD, Seq::new(next.get() - 1), 1000)
    {
        assert!(
            !groups.is_empty(),
            "{next:?} of {shard:?} is neither returned nor reported corrupt"
        );
        for group in groups {
            assert_eq!((group.first, &group.records), (next, &payload(next.get())));
            next = next.next();
        }
    }
}

/// Fuzzes a replica's metadata as stored in the log.
pub fn metadata(data: &[u8]) {
    if let Ok(meta) = Meta::decode(Bytes::copy_from_slice(data)) {
        assert_eq!(Meta::decode(meta.encode()), Ok(meta));
    }
}

/// Fuzzes startup configs and settings files. Accepted settings must survive a round trip.
pub fn files(data: &[u8]) {
    let Ok(text) = catena_input::text::read(data, catena_input::limits::CONFIG) else {
        return;
    };
    let text = text.as_str();
    let _ = files::parse_toml::<files::NodeFile>(text);
    let _ = files::parse_toml::<files::MasterFile>(text);
    if let Ok(settings) = files::settings(text) {
        let lines = SETTINGS
            .iter()
            .map(|setting| format!("{} = {}\n", setting.name, setting.of(&settings)));
        assert_eq!(files::settings(&lines.collect::<String>()), Ok(settings));
    }
}
