//! Base 36 as Docker uses it in ids and join tokens: lower case, with a fixed width.
//!
//! Numbers are big-endian byte arrays. The arithmetic works on 32-bit words, since every stored object contains ids.

const BASE: u32 = 36;
const ALPHABET: &[u8; BASE as usize] = b"0123456789abcdefghijklmnopqrstuvwxyz";
/// The digits that one division yields: the most that a word holds.
const GROUP_DIGITS: usize = 6;
const GROUP_BASE: u64 = (BASE as u64).pow(GROUP_DIGITS as u32);

/// Encodes a number, padded with zeros on the left. `width` must suffice: 25 digits hold 128 bits, 50 hold 256.
pub fn digits<const N: usize>(mut number: [u8; N], width: usize) -> String {
    let mut digits = vec![b'0'; width];
    for group in digits.rchunks_mut(GROUP_DIGITS) {
        let mut remainder = 0;
        for word in words(&mut number) {
            let value = remainder << 32 | u64::from(u32::from_be_bytes(*word));
            *word = ((value / GROUP_BASE) as u32).to_be_bytes();
            remainder = value % GROUP_BASE;
        }
        let mut rest = remainder as u32;
        for digit in group.iter_mut().rev() {
            *digit = ALPHABET[(rest % BASE) as usize];
            rest /= BASE;
        }
    }
    String::from_utf8(digits).unwrap_or_default()
}

/// Decodes a number; None if a character is not in 0-9 or a-z, or the number does not fit.
pub fn number<const N: usize>(digits: &str) -> Option<[u8; N]> {
    let mut number = [0_u8; N];
    for group in digits.as_bytes().chunks(GROUP_DIGITS) {
        let (mut carry, mut factor) = (0, 1);
        for digit in group {
            let value = char::from(*digit).to_digit(BASE).filter(|_| !digit.is_ascii_uppercase())?;
            carry = carry * u64::from(BASE) + u64::from(value);
            factor *= u64::from(BASE);
        }
        for word in words(&mut number).iter_mut().rev() {
            let value = u64::from(u32::from_be_bytes(*word)) * factor + carry;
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

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn digits_are_those_that_the_standard_library_reads(bits: u128, shift in 0..128_u32, text in "[0-9a-z]{1,26}") {
        let written = digits((bits >> shift).to_be_bytes(), 25);
        proptest::prop_assert_eq!(u128::from_str_radix(&written, BASE), Ok(bits >> shift));
        proptest::prop_assert_eq!(number(&text).map(u128::from_be_bytes), u128::from_str_radix(&text, BASE).ok());
    }
}
