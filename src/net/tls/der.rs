//! [`DerReader`]: reads DER as strictly as Go does; `x509-parser` also accepts BER.

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const NULL: u8 = 0x05;
pub(super) const OID: u8 = 0x06;
pub(super) const UTC_TIME: u8 = 0x17;
pub(super) const GENERALIZED_TIME: u8 = 0x18;
pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;

/// A DER reader, which holds the unread bytes. Its methods return `None` for malformed input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DerReader<'a>(pub(super) &'a [u8]);

impl<'a> DerReader<'a> {
    /// Whether the next element has this tag.
    pub(super) fn next_has_tag(self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads an element: its tag and its content.
    pub(super) fn read_any_element(&mut self) -> Option<(u8, DerReader<'a>)> {
        let (&[tag, first], rest) = self.0.split_first_chunk()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            // In the long form, the low bits count the bytes of the length.
            0x81..=0x84 => {
                let (bytes, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
                let length = bytes.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte));
                // DER allows only the shortest encoding of a length.
                if length < 0x80 || bytes[0] == 0 {
                    return None;
                }
                (length, rest)
            }
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        // Go does not read tags of several bytes.
        let is_long_tag = tag & 0x1f == 0x1f;
        if is_long_tag { None } else { Some((tag, DerReader(content))) }
    }

    /// Reads the next DER element and returns its content; `None` unless the element has this tag.
    pub(super) fn read(&mut self, tag: u8) -> Option<DerReader<'a>> {
        self.read_any_element().filter(|(found, _)| *found == tag).map(|(_, content)| content)
    }

    /// Reads the content of an optional element with this tag; an absent element has empty content.
    pub(super) fn read_optional(&mut self, tag: u8) -> Option<DerReader<'a>> {
        if self.next_has_tag(tag) { self.read(tag) } else { Some(DerReader::default()) }
    }

    /// Calls `read` until the input is consumed, and collects the results.
    pub(super) fn read_all<T>(
        mut self,
        mut read: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.0.is_empty() {
            items.push(read(&mut self)?);
        }
        Some(items)
    }

    /// Reads an optional BOOLEAN element, and returns false if the next element is not a BOOLEAN.
    pub(super) fn read_optional_bool(&mut self) -> Option<bool> {
        if !self.next_has_tag(BOOLEAN) {
            return Some(false);
        }
        match self.read(BOOLEAN)?.0 {
            [0] => Some(false),
            [0xff] => Some(true),
            _ => None,
        }
    }

    /// Reads the bytes of an integer with this tag.
    pub(super) fn read_integer_bytes(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.read(tag)?.0 {
            [] | [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] => None,
            bytes => Some(bytes),
        }
    }

    /// Reads an integer of 64 bits with this tag.
    pub(super) fn read_i64(&mut self, tag: u8) -> Option<i64> {
        let bytes = self.read_integer_bytes(tag).filter(|bytes| bytes.len() <= 8)?;
        let sign = if bytes[0] < 0x80 { 0 } else { -1 };
        Some(bytes.iter().fold(sign, |sum, byte| (sum << 8) | i64::from(*byte)))
    }

    /// Reads the bytes of an OID whose arcs may have any size.
    pub(super) fn read_unbounded_oid(&mut self) -> Option<&'a [u8]> {
        let bytes = self.read(OID)?.0;
        (*bytes.last()? < 0x80 && oid_arcs(bytes).all(|arc| arc[0] != 0x80)).then_some(bytes)
    }

    /// Reads the bytes of an OID whose arcs each fit in 31 bits.
    pub(super) fn read_oid(&mut self) -> Option<&'a [u8]> {
        let fits = |arc: &[u8]| arc.len() < 5 || (arc.len() == 5 && arc[0] < 0x88);
        self.read_unbounded_oid().filter(|bytes| oid_arcs(bytes).all(fits))
    }

    /// Reads a BIT STRING, and returns the number of unused bits in its last byte, and its bytes.
    pub(super) fn read_bit_string(&mut self) -> Option<(u8, &'a [u8])> {
        let (&unused, bytes) = self.read(BIT_STRING)?.0.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(unused) <= zeros).then_some((unused, bytes))
    }

    /// Reads a `UTCTime` or `GeneralizedTime`, and checks that it is a valid date and time.
    pub(super) fn skip_valid_time(&mut self) -> Option<()> {
        let (tag, DerReader(text)) = self.read_any_element()?;
        let (digits, zone) = text.split_at(text.iter().position(|byte| !byte.is_ascii_digit())?);
        let digits = str::from_utf8(digits).ok()?;
        // A two-digit year means 1950 to 2049 (RFC 5280 §4.1.2.5.1).
        let century = if digits < "50" { "20" } else { "19" };
        let full = match (tag, digits.len()) {
            (UTC_TIME, 10) => format!("{century}{digits}00"),
            (UTC_TIME, 12) => format!("{century}{digits}"),
            (GENERALIZED_TIME, 14) => digits.to_owned(),
            _ => return None,
        };

        let part = |at: usize| full[at..at + 2].parse::<i8>().ok();
        jiff::civil::Date::new(full[..4].parse().ok()?, part(4)?, part(6)?).ok()?;
        jiff::civil::Time::new(part(8)?, part(10)?, part(12)?, 0).ok()?;

        match zone {
            b"Z" => Some(()),
            [b'+' | b'-', offset @ ..] => {
                // `parse` would accept a second sign.
                let offset = str::from_utf8(offset).ok()?;
                if offset.len() != 4 || offset.starts_with('+') {
                    return None;
                }
                let number = offset.parse::<u16>().ok()?;
                // The offset is `hhmm`. An offset of zero must be written as `Z`.
                ((1..2500).contains(&number) && number % 100 < 60).then_some(())
            }
            _ => None,
        }
    }
}

fn oid_arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

#[cfg(test)]
mod tests;
