# Builds the image of `packaging/pack image` with Docker alone:
#
#   docker build -t sidecar .
#
# BASE needs Rust 1.100, gcc, binutils, glibc 2.36 and CA certificates, or later versions.
ARG BASE=rust:1-bookworm
FROM ${BASE} AS build
WORKDIR /src
COPY . .
# The packed image has a single layer, which is the only tar file in it.
RUN image="$(packaging/pack image)" && mkdir /layer && \
    tar --extract --to-stdout --wildcards --file "$image" '*.tar' | tar --extract --directory /layer && \
    rm -rf target dist

FROM scratch
COPY --from=build /layer /
WORKDIR /sidecar
# The first label keeps an agent from announcing itself.
LABEL SidecarDiscover=false org.opencontainers.image.version=0.10.0
ENTRYPOINT ["/usr/local/bin/sidecar"]
