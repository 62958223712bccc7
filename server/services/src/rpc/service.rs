//! [`service!`](crate::service) implements a gRPC service like `#[async_trait]`, but compiles faster.
//!
//! The methods of an async trait have lifetime bounds, under which rustc does not cache the proof that a future is
//! `Send` (rust-lang/rust#87012). Our futures reach every type of the server, so each method took about a second. The
//! macro moves each body to a method without such bounds.

/// Wraps the `impl` of a generated service trait. Its associated types must come first. It keeps the attribute
/// `#[async_trait]`, without which rustfmt would take it for a type and skip it.
#[macro_export]
macro_rules! service {
    (#[async_trait] impl $api:ident for $service:ident {
        $(type $stream:ident = $stream_type:ty;)*
        $(
            $(#[$attribute:meta])*
            async fn $method:ident(&$this:ident, $request:tt: $input:ty $(,)?) -> $output:ty $body:block
        )*
    }) => {
        const _: () = {
            use futures::future::BoxFuture;

            trait Bodies: $api {
                $(fn $method(&self, request: $input) -> BoxFuture<'_, $output>;)*
            }

            impl Bodies for $service {
                $(
                    $(#[$attribute])*
                    fn $method(&$this, $request: $input) -> BoxFuture<'_, $output> {
                        Box::pin(async move $body)
                    }
                )*
            }

            impl $api for $service {
                $(type $stream = $stream_type;)*
                $(
                    fn $method<'this: 'call, 'call>(&'this self, request: $input) -> BoxFuture<'call, $output> {
                        Bodies::$method(self, request)
                    }
                )*
            }
        };
    };
}

/// Sets the message size limits of a generated server. A macro, because these servers share no trait.
#[macro_export]
macro_rules! sized {
    ($server:expr) => {
        $server
            .max_decoding_message_size($crate::rpc::channel::MESSAGE_BYTES_MAX)
            .max_encoding_message_size($crate::rpc::channel::MESSAGE_BYTES_MAX)
    };
}
