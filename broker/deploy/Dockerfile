# A broker in a container. Build it in the root of the repository:
#
#   docker build -f broker/deploy/Dockerfile -t logmill .

FROM rust:1.95-slim-trixie AS build
WORKDIR /src
COPY . .
# The caches keep compiled dependencies. Cargo compiles what is newer than its output, and the files of another clone
# may be older: so all get a new time.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    find . -path ./target -prune -o -exec touch {} + && \
    cargo build --release --locked --bin logmill && \
    cp target/release/logmill /usr/local/bin/

FROM debian:trixie-slim
# Authorities, for requests to webhooks and to object storage.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/local/bin/logmill /usr/local/bin/
COPY broker/deploy/broker.toml /etc/logmill/
# The same number as on a machine that broker/docs/operations/production.md has set up, so both can use the same files.
RUN useradd --system --uid 746 logmill && \
    install -d -m 700 -o logmill /var/lib/logmill
USER 746
VOLUME /var/lib/logmill
EXPOSE 7460/udp 7461 7462
# So that commands in the container find the broker.
ENV LOGMILL_CONNECT=/var/lib/logmill
# The image has no HTTP client, but bash can connect.
HEALTHCHECK --interval=10s --start-period=5m \
    CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/7461 && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && grep -q ^ready <&3"]
ENTRYPOINT ["logmill"]
CMD ["serve", "--config", "/etc/logmill/broker.toml"]
