//! The `struct` library: binary records, with the sizes of a 64-bit little-endian machine.

use mlua::{Error, MultiValue, Result, Value};

use super::{Args, Native, RESULTS_MAX};
use crate::lua::number;
use crate::lua::run::VALUE_WORK;

pub(super) const FUNCTIONS: &[(&str, Native)] =
    &[("pack", pack), ("unpack", unpack), ("size", size)];

/// The size of the widest integer, which is that of Lua's.
const INTEGER_BYTES_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of the given size. Size 0 means all of it, or the size that was unpacked last.
    Fixed,
    /// A string that ends with a zero byte.
    Terminated,
}

struct Field {
    kind: Kind,
    size: usize,
    /// The bytes that align the field.
    gap: usize,
}

struct Format<'a> {
    args: &'a Args<'a>,
    rest: &'a [u8],
    big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(args: &'a Args<'a>, text: &'a [u8]) -> Result<Self> {
        args.run.charge(text.len() as u64)?;
        Ok(Self {
            args,
            rest: text,
            big_endian: false,
            alignment: 1,
        })
    }

    /// Returns the next field, for a record that has `offset` bytes so far.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.args.run.charge(VALUE_WORK)?;
            let integer = if option.is_ascii_lowercase() {
                Kind::Signed
            } else {
                Kind::Unsigned
            };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.integer_size()?),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Fixed, self.count(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.control(option)?;
                    continue;
                }
            };
            let unit = match kind {
                Kind::Fixed | Kind::Terminated => 1,
                _ => size.min(self.alignment),
            };
            let gap = offset.wrapping_neg() & (unit - 1);
            return Ok(Some(Field { kind, size, gap }));
        }
        Ok(None)
    }

    fn control(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.big_endian = option == b'>',
            b'!' => self.alignment = self.count(INTEGER_BYTES_MAX)?,
            _ => {
                let reason = format!("invalid format option '{}'", option.escape_ascii());
                return Err(self.args.bad(1, reason));
            }
        }
        match self.alignment {
            alignment if alignment.is_power_of_two() => Ok(()),
            other => Err(Error::runtime(format!(
                "alignment {other} is not a power of 2"
            ))),
        }
    }

    fn integer_size(&mut self) -> Result<usize> {
        match self.count(4)? {
            size @ 1..=INTEGER_BYTES_MAX => Ok(size),
            size => Err(Error::runtime(format!(
                "integral size {size} is not between 1 and {INTEGER_BYTES_MAX}"
            ))),
        }
    }

    fn count(&mut self, default: usize) -> Result<usize> {
        let length = self
            .rest
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        let (digits, rest) = self.rest.split_at(length);
        self.rest = rest;
        match number::parse(digits) {
            None => Ok(default),
            Some(count) if count <= i32::MAX.into() => Ok(count as usize),
            Some(_) => Err(Error::runtime("integral size overflow")),
        }
    }
}

fn pack(args: &Args<'_>) -> Result<MultiValue> {
    let text = args.string(1)?;
    let mut format = Format::new(args, &text)?;
    let (mut out, mut position) = (Vec::new(), 1);
    while let Some(field) = format.next(out.len())? {
        out.resize(out.len() + field.gap, 0);
        position += usize::from(field.kind != Kind::Padding);
        let bits = match field.kind {
            Kind::Padding => 0,
            Kind::Float if field.size == 4 => (args.number(position)? as f32).to_bits().into(),
            Kind::Float => args.number(position)?.to_bits(),
            Kind::Signed | Kind::Unsigned => args.number(position)? as i128 as u64,
            Kind::Fixed | Kind::Terminated => {
                let value = args.string(position)?;
                let size = if field.size == 0 {
                    value.len()
                } else {
                    field.size
                };
                let value = value.get(..size);
                let value = value.ok_or_else(|| args.bad(position, "string too short"))?;
                args.run.append(&mut out, value)?;
                out.extend((field.kind == Kind::Terminated).then_some(0));
                continue;
            }
        };
        let bytes = &mut bits.to_le_bytes()[..field.size];
        if format.big_endian {
            bytes.reverse();
        }
        args.run.append(&mut out, bytes)?;
    }
    args.give_string(&out)
}

fn unpack(args: &Args<'_>) -> Result<MultiValue> {
    let (text, data) = (args.string(1)?, args.string(2)?);
    let mut format = Format::new(args, &text)?;
    let mut at = match args.integer_or(3, 1)? {
        position @ 1.. => position as usize - 1,
        _ => return Err(args.bad(3, "offset must be 1 or greater")),
    };
    let too_short = || args.bad(2, "data string too short");
    let mut values = MultiValue::new();
    while let Some(field) = format.next(at)? {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many results to unpack"));
        }
        at += field.gap;
        let rest = data.get(at..).ok_or_else(too_short)?;
        let size = match field.kind {
            Kind::Terminated => memchr::memchr(0, rest)
                .ok_or_else(|| Error::runtime("unfinished string in data"))?,
            Kind::Fixed if field.size == 0 => {
                let size = values.pop_back().as_ref().and_then(number::of);
                size.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))? as usize
            }
            _ => field.size,
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at += size + usize::from(field.kind == Kind::Terminated);
        match field.kind {
            Kind::Padding => {}
            Kind::Fixed | Kind::Terminated => values.push_back(args.new_string(bytes)?),
            kind => values.push_back(Value::Number(read_number(kind, bytes, format.big_endian))),
        }
    }
    values.push_back(Value::Number((at + 1) as f64));
    Ok(values)
}

fn read_number(kind: Kind, bytes: &[u8], big_endian: bool) -> f64 {
    let push = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
    let bits = if big_endian {
        bytes.iter().fold(0, push)
    } else {
        bytes.iter().rfold(0, push)
    };
    let unused = 64 - 8 * bytes.len();
    match kind {
        Kind::Float if bytes.len() == 4 => f32::from_bits(bits as u32).into(),
        Kind::Float => f64::from_bits(bits),
        Kind::Signed => ((bits << unused) as i64 >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(args: &Args<'_>) -> Result<MultiValue> {
    let text = args.string(1)?;
    let mut format = Format::new(args, &text)?;
    let mut size = 0;
    while let Some(field) = format.next(size)? {
        if field.size == 0 {
            return Err(args.bad(1, "options 's' and 'c0' have no fixed size"));
        }
        size += field.gap + field.size;
    }
    args.give(size as f64)
}
