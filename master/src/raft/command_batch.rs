//! The payload of a Raft log entry, and its JSON form.

use std::fmt;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::Command;

/// The commands of one log entry, applied in order. Serialized as a list, except that a single
/// command is serialized as itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandBatch(pub(crate) Vec<Command>);

impl From<Command> for CommandBatch {
    fn from(command: Command) -> Self {
        Self(vec![command])
    }
}

impl Serialize for CommandBatch {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.0[..] {
            [one] => one.serialize(to),
            all => all.serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for CommandBatch {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct OneOrAll;
        impl<'de> Visitor<'de> for OneOrAll {
            type Value = CommandBatch;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a command or a list of commands")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<CommandBatch, A::Error> {
                Command::deserialize(MapAccessDeserializer::new(map)).map(CommandBatch::from)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<CommandBatch, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(seq)).map(CommandBatch)
            }
        }
        from.deserialize_any(OneOrAll)
    }
}
