# From the root of the repository: docker build --file server/deploy/Dockerfile --tag tidemark:0.1.0 .

FROM rust:1.95.0-trixie AS build
WORKDIR /source
COPY . .
# Links RocksDB statically, so that the image needs only the binaries.
RUN ROCKSDB_COMPILE=1 CARGO_INCREMENTAL=0 ./x install --prefix /opt/tidemark --hbase --sql

FROM debian:trixie-slim
# The Helm chart's scripts need curl and jq.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends curl jq libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7311 tidemark \
    && useradd --uid 7311 --gid 7311 --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin tidemark \
    && install --directory --owner 7311 --group 7311 --mode 700 /var/lib/tidemark
COPY --from=build /opt/tidemark/ /usr/local/
COPY LICENSE /usr/share/doc/tidemark/LICENSE
USER 7311:7311
# The default data directory, and that of --dev, are relative to this.
WORKDIR /var/lib/tidemark
VOLUME /var/lib/tidemark
EXPOSE 7311 7312
ENTRYPOINT ["tidemarkd"]
CMD ["--config", "/etc/tidemark.toml"]
