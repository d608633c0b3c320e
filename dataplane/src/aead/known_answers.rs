//! Known-answer tests: one published ESP packet per cipher, which every back-end must reproduce.

use super::{Cipher, Implementation, Key};

/// A published test vector, in hexadecimal.
pub(super) struct KnownAnswer {
    cipher: Cipher,
    key: &'static str,
    salt: u32,
    iv: u64,
    aad: &'static str,
    plaintext: &'static str,
    ciphertext: &'static str,
    icv: u128,
}

pub(super) const VECTORS: [KnownAnswer; 3] = [
    // draft-mcgrew-gcm-test-01 section 4: an extended sequence number.
    KnownAnswer {
        cipher: Cipher::Aes128Gcm,
        key: "4c80cdefbb5d10da906ac73c3613a634",
        salt: 0x2e443b68,
        iv: 0x4956ed7e3b244cfe,
        aad: "000043218765432100000000",
        plaintext: "45000048699a000080114db7c0a80102c0a801010a9bf15638d3010000010000\
               00000000045f736970045f756470037369700963796265726369747902646b00\
               0021000101020201",
        ciphertext: "fecf537e729d5b07dc30df528dd22b768d1b98736696a6fd348509fa13ceac34\
                     cfa2436f14a3f3cf65925bf1f4a13c5d15b21e1884f5ff6247aeabb786b93bce\
                     61bc17d768fd9732",
        icv: 0x459018148f6cbe722fd04796562dfdb4,
    },
    // draft-mcgrew-gcm-test-01: a 256-bit key and a 32-bit sequence number.
    KnownAnswer {
        cipher: Cipher::Aes256Gcm,
        key: "abbccddef00112233445566778899aababbccddef00112233445566778899aab",
        salt: 0x11223344,
        iv: 0x0102030405060708,
        aad: "4a2cbfe300000002",
        plaintext: "4500003069a6400080062690c0a801029389155e0a9e008b2dc57ee000000000\
               7002400020bf0000020405b40101040201020201",
        ciphertext: "ff425c9b724599df7a3bcd510194e00d6a78107f1b0b1cbf06efae9d65a5d763\
                     748a637985771d347f0545659f14e99def842d8e",
        icv: 0xb335f4eecfdbf831824b4c4915956c96,
    },
    // RFC 7634 appendix A.
    KnownAnswer {
        cipher: Cipher::ChaCha20Poly1305,
        key: "808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f",
        salt: 0xa0a1a2a3,
        iv: 0x1011121314151617,
        aad: "0102030400000005",
        plaintext: "45000054a6f200004001e778c6336405c000020508005b7a3a080000553bec10\
               0007362708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223\
               2425262728292a2b2c2d2e2f303132333435363701020204",
        ciphertext: "24039428b97f417e3c13753a4f05087b67c352e6a7fab1b982d466ef407ae5c6\
                     14ee8099d52844eb61aa95dfab4c02f72aa71e7c4c4f64c9befe2facc638e8f3\
                     cbec163fac469b502773f6fb94e664da9165b82829f641e0",
        icv: 0x76aaa8266b7fb0f7b11b369907e1ad43,
    },
];

impl KnownAnswer {
    /// Whether a back-end encrypts and decrypts the packet as published.
    pub(super) fn passes(&self, implementation: Implementation) -> bool {
        let decoded = [self.key, self.aad, self.plaintext, self.ciphertext].map(decode_hex);
        let [Some(key), Some(aad), Some(plaintext), Some(ciphertext)] = decoded else {
            return false;
        };
        let Ok(key) = Key::with(implementation, self.cipher, &key, self.salt.to_be_bytes()) else {
            return false;
        };
        let (iv, icv, mut text) =
            (self.iv.to_be_bytes(), self.icv.to_be_bytes(), plaintext.clone());
        let seals_correctly = key.seal(iv, &aad, &mut text) == icv && text == ciphertext;
        seals_correctly && key.open(iv, &aad, &mut text, &icv).is_ok() && text == plaintext
    }
}

fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let byte_at = |index| u8::from_str_radix(&digits[2 * index..][..2], 16).ok();
    (0..digits.len() / 2).map(byte_at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_icv_or_ciphertext_fails_the_self_test() {
        for packet in VECTORS {
            let wrong_icv = KnownAnswer { icv: 0, ..packet };
            let wrong_text = KnownAnswer { ciphertext: packet.plaintext, ..packet };
            assert!(
                !wrong_icv.passes(Implementation::AwsLc)
                    && !wrong_text.passes(Implementation::AwsLc)
            );
        }
    }
}
