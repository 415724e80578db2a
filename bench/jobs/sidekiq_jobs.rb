# Sidekiq's producer and worker. bench/runner/jobs.py describes the arguments and the output.
role, workers, JOB_MS, *ports = ARGV
require role == "work" ? "sidekiq/cli" : "sidekiq"

$stdout.sync = true
Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
sentinels = ports.map { |port| {host: "127.0.0.1", port: Integer(port)} }
server = ports.one? ? {url: "redis://127.0.0.1:#{ports[0]}"} : {url: "redis://catena", sentinels:}
Sidekiq.redis = server.merge(network_timeout: 20)

class Report
  include Sidekiq::Worker

  def perform(number)
    sleep(Integer(JOB_MS) / 1000.0)
    $stdout.write("done #{number}\n")
  end
end

if role == "work"
  # Sidekiq insists on a file with the jobs, which must not run a second time.
  $LOADED_FEATURES << File.expand_path(__FILE__)
  Sidekiq::CLI.instance.parse(["--require", $LOADED_FEATURES.last, "--concurrency", workers])
  Sidekiq::CLI.instance.run
else
  $stdin.each_line(chomp: true) do |number|
    Report.perform_async(number)
    puts "confirmed #{number}"
  rescue Redis::BaseError => error
    puts "failed #{number} #{error.inspect}"
  end
end
