# An image with only the command. Other images copy it from here.
#
#   cargo xtask dist
#   docker build --file Containerfile --tag tenure:0.3.0 target/dist
FROM scratch
ADD tenure-*-linux.tar.gz /usr/local/
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/tenure"]
