//! RDB files: a header, records that start with an opcode or a value's tag, and a checksum.

use std::io::{self, Read};

use byteorder::{LittleEndian, ReadBytesExt as _};

use super::primitives::{length, string};
use super::{Checksum, Decoder, Element, Error, Result, Type, checksum, require, tag};

/// The longest string that Redis accepts by default.
const STRING_BYTES: usize = 512 * 1024 * 1024;

pub(crate) mod opcode {
    pub const MODULE_VALUE: u8 = 7;
    pub const SLOT_INFO: u8 = 244;
    pub const MODULE_STATE: u8 = 247;
    pub const IDLE_TIME: u8 = 248;
    pub const FREQUENCY: u8 = 249;
    pub const PROPERTY: u8 = 250;
    pub const SIZE_HINT: u8 = 251;
    pub const EXPIRES_MS: u8 = 252;
    pub const EXPIRES_S: u8 = 253;
    pub const SELECT: u8 = 254;
    pub const END: u8 = 255;
}

/// A key of a file.
#[derive(Debug, Clone, PartialEq)]
pub struct Key {
    /// The number of its database.
    pub database: u64,
    /// Its name.
    pub name: Vec<u8>,
    /// When it expires, as a Unix time in milliseconds.
    pub expires_ms: Option<i64>,
}

/// A record of a file.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// A key, whose value [`FileReader::element`] returns.
    Key(Key, Type),
    /// A key whose type belongs to this module.
    ModuleKey(Key, String),
    /// State of this module that is not in a key.
    ModuleState(String),
    /// The source of a function library.
    Library(Vec<u8>),
    /// The name and the value of a property of the file.
    Property(Vec<u8>, Vec<u8>),
}

/// Counts and checksums what is read.
struct Counted<R> {
    input: R,
    offset: u64,
    checksum: Checksum,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.checksum.update(&buffer[..count]);
        self.offset += count as u64;
        Ok(count)
    }
}

/// Reads a file from start to end, and not a byte further. Its input should be buffered.
pub struct FileReader<R> {
    input: Counted<R>,
    /// `None` before the header.
    version: Option<u16>,
    database: u64,
    value: Option<Decoder>,
}

impl<R: Read> FileReader<R> {
    /// Starts at a file's first byte.
    pub fn new(input: R) -> FileReader<R> {
        let input = Counted { input, offset: 0, checksum: checksum() };
        FileReader { input, version: None, database: 0, value: None }
    }

    /// The number of bytes read.
    pub fn offset(&self) -> u64 {
        self.input.offset
    }

    /// The next element of the last key's value.
    pub fn element(&mut self) -> Result<Option<Element>> {
        self.value.as_mut().map_or(Ok(None), |value| value.next(&mut self.input))
    }

    /// Skips the rest of the last value. Returns `None` once the checksum is verified, and must not
    /// be called after that.
    pub fn item(&mut self) -> Result<Option<Item>> {
        while self.element()?.is_some() {}
        self.value = None;
        let version = match self.version {
            Some(version) => version,
            None => *self.version.insert(read_header(&mut self.input)?),
        };
        let (input, mut expires_ms) = (&mut self.input, None);
        loop {
            match input.read_u8()? {
                opcode::END => {
                    let computed = input.checksum.clone().finalize();
                    // Redis writes 0 if checksums are turned off.
                    let stored = input.read_u64::<LittleEndian>()?;
                    return require(stored == computed || stored == 0, "checksum").map(|()| None);
                }
                opcode::SELECT => self.database = length(input)?,
                opcode::EXPIRES_MS => expires_ms = Some(input.read_i64::<LittleEndian>()?),
                opcode::EXPIRES_S => {
                    expires_ms = Some(1000 * i64::from(input.read_i32::<LittleEndian>()?))
                }
                opcode::FREQUENCY => _ = input.read_u8()?,
                opcode::IDLE_TIME => skip_lengths(input, 1)?,
                opcode::SIZE_HINT => skip_lengths(input, 2)?,
                opcode::SLOT_INFO => skip_lengths(input, 3)?,
                opcode::PROPERTY => {
                    let name = string(input, STRING_BYTES)?;
                    return Ok(Some(Item::Property(name, string(input, STRING_BYTES)?)));
                }
                opcode::MODULE_STATE => return Ok(Some(Item::ModuleState(skip_module(input)?))),
                tag::LIBRARY => return Ok(Some(Item::Library(string(input, STRING_BYTES)?))),
                tag => {
                    let decoder = (tag != opcode::MODULE_VALUE)
                        .then(|| Decoder::new(tag, version, STRING_BYTES))
                        .transpose()?;
                    let name = string(input, STRING_BYTES)?;
                    let key = Key { database: self.database, name, expires_ms };
                    return Ok(Some(match decoder {
                        Some(decoder) => Item::Key(key, self.value.insert(decoder).value_type()),
                        None => Item::ModuleKey(key, skip_module(input)?),
                    }));
                }
            }
        }
    }
}

/// Returns the format's version.
fn read_header(input: &mut impl Read) -> Result<u16> {
    /// The first version that ends with a checksum.
    const OLDEST: u16 = 5;
    let mut header = [0; 9];
    input.read_exact(&mut header)?;
    let digits = header.strip_prefix(b"REDIS").or(header.strip_prefix(b"VALKEY"));
    let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    version.filter(|version| *version >= OLDEST).ok_or(Error::Malformed("RDB header"))
}

fn skip_lengths(input: &mut impl Read, count: usize) -> Result<()> {
    (0..count).try_for_each(|_| length(input).map(drop))
}

/// Skips a module's data, in which a number precedes each value and gives its type. Returns the
/// name of the module's type.
fn skip_module(input: &mut impl Read) -> Result<String> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // Nine letters of six bits, and a version.
    let id = length(input)?;
    let name = (1..=9).map(|at| char::from(LETTERS[(id >> (64 - 6 * at)) as usize % 64])).collect();
    loop {
        match length(input)? {
            0 => return Ok(name),
            1 | 2 => skip_lengths(input, 1)?,
            3 => _ = input.read_f32::<LittleEndian>()?,
            4 => _ = input.read_f64::<LittleEndian>()?,
            5 => _ = string(input, STRING_BYTES)?,
            _ => return Err(Error::Malformed("module data")),
        }
    }
}
