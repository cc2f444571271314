//! Base 36 as Docker uses it in ids and join tokens: lower case, with a fixed width.
//!
//! Numbers are big-endian byte arrays. The arithmetic works on 32-bit words, since every stored object contains ids.

const BASE: u32 = 36;

/// Encodes a number, padded with zeros on the left. `width` must suffice: 25 digits hold 128 bits, 50 hold 256.
pub fn digits<const N: usize>(mut number: [u8; N], width: usize) -> String {
    let mut digits = vec![b'0'; width];
    for digit in digits.iter_mut().rev() {
        let mut remainder = 0;
        for word in words(&mut number) {
            let value = remainder << 32 | u64::from(u32::from_be_bytes(*word));
            *word = ((value / u64::from(BASE)) as u32).to_be_bytes();
            remainder = value % u64::from(BASE);
        }
        *digit = char::from_digit(remainder as u32, BASE).map_or(b'0', |digit| digit as u8);
    }
    String::from_utf8(digits).unwrap_or_default()
}

/// Decodes a number; None if a character is not in 0-9 or a-z, or the number does not fit.
pub fn number<const N: usize>(digits: &str) -> Option<[u8; N]> {
    let mut number = [0_u8; N];
    for digit in digits.bytes() {
        if digit.is_ascii_uppercase() {
            return None;
        }
        let mut carry = u64::from(char::from(digit).to_digit(BASE)?);
        for word in words(&mut number).iter_mut().rev() {
            let value = u64::from(u32::from_be_bytes(*word)) * u64::from(BASE) + carry;
            *word = (value as u32).to_be_bytes();
            carry = value >> 32;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

fn words<const N: usize>(number: &mut [u8; N]) -> &mut [[u8; 4]] {
    const { assert!(N.is_multiple_of(4)) };
    number.as_chunks_mut().0
}
