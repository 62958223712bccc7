# The context is a directory with one release archive, which `./x dist --sql` builds:
#   docker build --file server/deploy/Dockerfile --tag tidemark:0.4.0-dev target/dist

FROM debian:trixie-slim AS archive
ADD tidemark-*-linux-x86_64.tar.gz /archives/
RUN mv --no-target-directory /archives/* /release \
    && cd /release \
    && sha256sum --check --quiet share/doc/tidemark/SHA256SUMS

FROM debian:trixie-slim
# Object stores need the root certificates, tidemark-kafka needs OpenSSL, and the chart's scripts need curl and jq.
# Group 0 is for platforms that assign another user, such as OpenShift.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl jq libssl3t64 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7311 tidemark \
    && useradd --uid 7311 --gid 7311 --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin tidemark \
    && install --directory --owner 7311 --group 0 --mode 770 /var/lib/tidemark
COPY --from=archive /release/ /usr/local/
USER 7311:7311
# Fails if the archive lacks a program, or the image a library.
RUN for program in tidemarkd tidemark tidemark-kafka tidemark-hbase tidemark-sql tidemark-archive; do \
        $program --version || exit; \
    done
# The default data directory, and that of --dev, are relative to this.
WORKDIR /var/lib/tidemark
VOLUME /var/lib/tidemark
EXPOSE 7311 7312
ENTRYPOINT ["tidemarkd"]
CMD ["--config", "/etc/tidemark.toml"]
