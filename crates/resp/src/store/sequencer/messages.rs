//! The messages between a listener and the sequencer. Each is a RESP array of bulk strings.

use bytes::Bytes;

use crate::reply::Reply;
use crate::transaction::{Forecast, Predicted};

/// The command that opens the exchange. Its argument is the sequencer's record, and its reply is
/// an array of this name alone. Change the name when the messages change.
pub(crate) const GREETING: &str = "catena.sequence.1";

/// A message to the sequencer. The sender numbers its own tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Take {
        row: Bytes,
        ticket: u64,
    },
    /// Ends a ticket, granted or not. The forecast is empty if the group writes nothing.
    Return {
        row: Bytes,
        ticket: u64,
        forecast: Forecast,
    },
}

/// The response to [`Request::Take`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) ticket: u64,
    /// True if the forecast comes from another listener.
    pub(super) has_rival: bool,
    pub(super) forecast: Forecast,
}

impl Request {
    pub(super) fn encode(&self) -> Reply {
        match self {
            Self::Take { row, ticket } => encode("take", *ticket, Some(row), &Forecast::default()),
            Self::Return {
                row,
                ticket,
                forecast,
            } => encode("return", *ticket, Some(row), forecast),
        }
    }

    pub(super) fn decode(words: &[Bytes]) -> Option<Self> {
        let [name, ticket, row, rest @ ..] = words else {
            return None;
        };
        let (row, ticket) = (row.clone(), decode_ticket(ticket)?);
        match &name[..] {
            _ if row.len() > catena_proto::limits::KEY_BYTES_MAX => None,
            b"take" if rest.is_empty() => Some(Self::Take { row, ticket }),
            b"return" => Some(Self::Return {
                row,
                ticket,
                forecast: decode_forecast(rest)?,
            }),
            _ => None,
        }
    }
}

impl Grant {
    pub(super) fn without_forecast(ticket: u64) -> Self {
        Self {
            ticket,
            has_rival: false,
            forecast: Forecast::default(),
        }
    }

    pub(super) fn encode(&self) -> Reply {
        let name = if self.has_rival { "rival" } else { "alone" };
        encode(name, self.ticket, None, &self.forecast)
    }

    pub(super) fn decode(words: &[Bytes]) -> Option<Self> {
        let [name, ticket, rest @ ..] = words else {
            return None;
        };
        Some(Self {
            ticket: decode_ticket(ticket)?,
            has_rival: match &name[..] {
                b"rival" => true,
                b"alone" => false,
                _ => return None,
            },
            forecast: decode_forecast(rest)?,
        })
    }
}

fn encode(name: &'static str, ticket: u64, row: Option<&Bytes>, forecast: &Forecast) -> Reply {
    let mut words = vec![name.into(), Bytes::copy_from_slice(&ticket.to_be_bytes())];
    words.extend(row.cloned());
    for (key, predicted) in forecast.rows() {
        let tagged = match predicted {
            Predicted::Value(value) => [&b"="[..], value].concat().into(),
            Predicted::Absent => "-".into(),
            Predicted::Unknown => "?".into(),
        };
        words.extend([key.clone(), tagged]);
    }
    Reply::Array(words.into_iter().map(Reply::Bulk).collect())
}

fn decode_ticket(word: &[u8]) -> Option<u64> {
    word.try_into().ok().map(u64::from_be_bytes)
}

fn decode_forecast(words: &[Bytes]) -> Option<Forecast> {
    let (pairs, []) = words.as_chunks() else {
        return None;
    };
    let mut forecast = Forecast::default();
    for [key, tagged] in pairs {
        let predicted = match &tagged[..] {
            [b'=', ..] => Predicted::Value(tagged.slice(1..)),
            b"-" => Predicted::Absent,
            b"?" => Predicted::Unknown,
            _ => return None,
        };
        forecast.push(key.clone(), predicted);
    }
    Some(forecast)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::reply::Protocol;
    use crate::request::{Limits, Parser};

    fn transmit(message: &Reply) -> Vec<Bytes> {
        let mut wire = BytesMut::new();
        message.encode(Protocol::Resp2, &mut wire);
        let parsed = Parser::default().next(&mut wire, &Limits::AUTHENTICATED);
        parsed.expect("RESP").expect("complete")
    }

    #[test]
    fn messages_arrive_as_they_were_sent_and_malformed_ones_are_refused() {
        let mut forecast = Forecast::default();
        forecast.push("a".into(), Predicted::Value(Bytes::new()));
        forecast.push("b".into(), Predicted::Absent);
        forecast.push("c".into(), Predicted::Value(vec![0; 1 << 20].into()));
        assert_eq!(forecast.rows()[2].1, Predicted::Unknown);
        let request = Request::Return {
            row: "a".into(),
            ticket: u64::MAX,
            forecast: forecast.clone(),
        };
        let words = transmit(&request.encode());
        assert_eq!(Request::decode(&words), Some(request));
        assert_eq!(Grant::decode(&words), None);
        for length in [0, 2, 4] {
            assert_eq!(Request::decode(&words[..length]), None);
        }
        let grant = Grant {
            ticket: 1,
            has_rival: true,
            forecast,
        };
        assert_eq!(Grant::decode(&transmit(&grant.encode())), Some(grant));
    }
}
