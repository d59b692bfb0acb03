# Answers DNS queries on 127.0.0.53 with the SRV records in the file `zone`, which it reads for each
# query. It runs in the network namespace of a test.
use strict;
use IO::Socket::INET;

my $socket = IO::Socket::INET->new(LocalAddr => '127.0.0.53:53', Proto => 'udp') or die $!;
print STDERR "listening\n";
while ($socket->recv(my $query, 4096)) {
    my ($id, $labels, $type) = unpack 'n x10 Z* n', $query;
    my $name = lc join '.', unpack '(C/a)*', $labels;
    print STDERR "$name\n";
    open my $zone, '<', 'zone' or die $!;
    my @answers;
    for (<$zone>) {
        my ($owner, $priority, $weight, $port, $target) = split;
        next unless $owner eq $name && $type == 33;
        my $data = pack('n3 (C/a)*', $priority, $weight, $port, split /\./, $target) . "\0";
        # The name points to that of the question. Class IN, no time to live.
        push @answers, pack 'n3 N n/a', 0xc00c, 33, 1, 0, $data;
    }
    # An authoritative response, with NXDOMAIN if there is no record.
    my $head = pack 'n6', $id, @answers ? 0x8580 : 0x8583, 1, scalar @answers, 0, 0;
    $socket->send(join '', $head, pack('Z* n2', $labels, $type, 1), @answers);
}
