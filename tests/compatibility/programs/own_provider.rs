//! Installs a provider for rustls, takes a lock over TLS in each store, and prints whether Tenure
//! has used that provider.
//!
//! Arguments: URLs.

use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(not(feature = "ring"))]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(feature = "ring")]
use rustls::crypto::ring::default_provider;
use rustls::crypto::{CryptoProvider, GetRandomFailed, SecureRandom};

/// Each handshake needs random bytes from its provider.
#[derive(Debug)]
struct Watched(AtomicBool);

static RANDOM: Watched = Watched(AtomicBool::new(false));

impl SecureRandom for Watched {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        self.0.store(true, Ordering::SeqCst);
        default_provider().secure_random.fill(bytes)
    }
}

#[tokio::main]
async fn main() -> Result<(), tenure::Error> {
    let provider = CryptoProvider {
        secure_random: &RANDOM,
        ..default_provider()
    };
    provider.install_default().unwrap();
    for url in std::env::args().skip(1) {
        let locks = tenure::connect(&url).await?;
        locks.acquire("a").await?.release().await?;
        println!("{}", RANDOM.0.swap(false, Ordering::SeqCst));
    }
    Ok(())
}
