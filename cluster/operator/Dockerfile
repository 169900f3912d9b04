# Container image of the operator. `cargo xtask package operator` builds the binary, collects its
# libraries and licenses, and then uses this file. See docs/how-to/deploy-kubernetes.md.

FROM scratch
COPY target/package/rootfs/ /
USER 9000:9000
ENTRYPOINT ["stria-operator"]
