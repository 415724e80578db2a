//! From an address such as `s3://bucket/prefix`, and variables, to a store.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use url::Url;

use crate::error::with_causes;
use crate::isolation::Threads;

/// Where snapshots are.
#[derive(Clone)]
pub(crate) enum Place {
    /// A bucket. Each request finds out whether it is there.
    Bucket(Arc<dyn ObjectStore>),
    /// A folder, which is looked for each time: it may be away when a process starts, and come back.
    Folder(Arc<std::path::Path>, Threads),
}

impl Place {
    /// The place at an address; in words, why it cannot be one.
    pub(crate) fn find(address: &str, variables: &[(String, String)]) -> Result<Self, String> {
        let url = Url::parse(address).map_err(|why| why.to_string())?;
        // Buckets are reached by TLS, and a process has one provider of its ciphers. If there is one, it will do.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let bucket = match url.scheme() {
            "file" => {
                let path = url.to_file_path();
                let path = path.map_err(|()| "a folder is named by an absolute path".to_owned())?;
                return Ok(Self::Folder(path.into(), Threads::new()));
            }
            "s3" => {
                let builder = AmazonS3Builder::new().with_url(address);
                let builder = configured(builder, "AWS_", variables, |b, k, v| b.with_config(k, v));
                below(&url, builder.with_retry(retries()).build())
            }
            "az" => {
                let builder = MicrosoftAzureBuilder::new().with_url(address);
                let builder =
                    configured(builder, "AZURE_", variables, |b, k, v| b.with_config(k, v));
                below(&url, builder.with_retry(retries()).build())
            }
            "gs" => {
                let builder = GoogleCloudStorageBuilder::new().with_url(address);
                let builder =
                    configured(builder, "GOOGLE_", variables, |b, k, v| b.with_config(k, v));
                below(&url, builder.with_retry(retries()).build())
            }
            scheme => Err(format!(
                "the scheme `{scheme}` is not known: name it as file:///…, s3://…, az://… or gs://…"
            )),
        };
        bucket.map(Self::Bucket)
    }

    /// Runs an operation on the store without blocking the caller's thread.
    pub(crate) async fn run<T, F>(
        &self,
        operation: impl FnOnce(Arc<dyn ObjectStore>) -> F + Send + 'static,
    ) -> object_store::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send,
    {
        match self {
            Self::Bucket(store) => operation(Arc::clone(store)).await,
            Self::Folder(path, threads) => {
                let path = Arc::clone(path);
                let done = threads.run(async move { operation(open_directory(&path)?).await });
                done.await.map_err(directory_error)?
            }
        }
    }
}

/// Opens a directory as a store, and creates it if it is missing. Blocks.
fn open_directory(path: &std::path::Path) -> object_store::Result<Arc<dyn ObjectStore>> {
    std::fs::create_dir_all(path).map_err(directory_error)?;
    Ok(Arc::new(LocalFileSystem::new_with_prefix(path)?))
}

fn directory_error(why: std::io::Error) -> object_store::Error {
    object_store::Error::Generic {
        store: "the folder",
        source: Box::new(why),
    }
}

/// Gives a builder the variables of its cloud, under their usual names. Others are nobody's business here: the same
/// keys without a prefix would be `TOKEN` or `TIMEOUT`, which any program may have for itself.
fn configured<B, K: FromStr>(
    builder: B,
    prefix: &str,
    variables: &[(String, String)],
    set: impl Fn(B, K, &str) -> B,
) -> B {
    let ours = variables
        .iter()
        .filter(|(name, _)| name.starts_with(prefix));
    ours.fold(builder, |builder, (name, value)| {
        match name.to_ascii_lowercase().parse() {
            Ok(key) => set(builder, key, value),
            Err(_) => builder,
        }
    })
}

/// The part of a bucket that an address names.
fn below(
    url: &Url,
    bucket: object_store::Result<impl ObjectStore>,
) -> Result<Arc<dyn ObjectStore>, String> {
    let prefix = Path::from_url_path(url.path()).map_err(|why| why.to_string())?;
    let bucket = bucket.map_err(|why| with_causes(&why))?;
    Ok(Arc::new(PrefixStore::new(bucket, prefix)))
}

/// A request is tried again for a blink of the network, and not for an outage: whoever asked comes back soon anyway,
/// and hears the store's own words this way and not only that it was slow.
fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(1),
            base: 2.0,
        },
        max_retries: 3,
        retry_timeout: Duration::from_secs(5),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(of: &[(&str, &str)]) -> Vec<(String, String)> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        of.iter().map(owned).collect()
    }

    #[test]
    fn an_address_that_leads_nowhere_is_refused_with_the_mend() {
        for (address, mend) in [
            ("ftp://x/y", "file:///"),
            ("nonsense", "relative URL"),
            ("file://host/folder", "absolute path"),
            ("az://container/prefix", "Account"),
        ] {
            let refused = Place::find(address, &[]).err().expect("refused");
            assert!(refused.contains(mend), "{address}: {refused}");
        }
    }

    #[test]
    fn a_bucket_takes_the_variables_of_its_cloud_and_no_others() {
        for (address, name) in [
            ("s3://bucket/catena", "AWS_ALLOW_HTTP"),
            ("gs://bucket/catena", "GOOGLE_ALLOW_HTTP"),
        ] {
            assert!(Place::find(address, &variables(&[(name, "true")])).is_ok());
            let refused = Place::find(address, &variables(&[(name, "perhaps")]));
            assert!(refused.is_err(), "{name} was not looked at");
            let others = [
                ("ALLOW_HTTP", "perhaps"),
                ("TIMEOUT", "often"),
                ("AWS", "x"),
            ];
            assert!(
                Place::find(address, &variables(&others)).is_ok(),
                "{address}"
            );
        }
    }
}
